//! Tests of a snapshot that meets large records.

use super::*;

fn taking(encoded: Vec<u8>) -> Taking {
    Taking::new(SnapshotId::default(), encoded, Pace::new(Instant::ZERO, 1).for_store(0))
}

fn progress(records: u64, bytes: u64, backlog_bytes: usize) -> SnapshotProgress {
    SnapshotProgress {
        id: SnapshotId::default(),
        records,
        total_records: 100_000,
        bytes,
        backlog_bytes,
    }
}

#[test]
fn a_large_record_is_written_in_whole_blocks_without_a_copy() {
    let block = limits::SNAPSHOT_WRITE_BYTES;
    let mut taking = taking([vec![1; 3 * block], vec![2; 5]].concat());
    let start = taking.encoded.as_ptr();
    let write = |taking: &mut Taking| {
        let mut effects = Vec::new();
        taking.submit_writes(&mut effects);
        taking.written = taking.submitted;
        let [Effect::WriteSnapshot { offset, bytes, .. }] = &effects[..] else {
            panic!("expected one write");
        };
        (*offset as usize, bytes.clone())
    };
    for at in [0, block, 2 * block] {
        assert!(!taking.is_ready());
        let (offset, bytes) = write(&mut taking);
        assert_eq!((offset, bytes.as_ptr(), bytes.len()), (at, start.wrapping_add(at), block));
    }
    assert!(taking.is_ready());
    taking.end = Some(SnapshotEnd::default());
    assert_eq!(write(&mut taking), (3 * block, Bytes::from_static(&[2; 5])));
}

#[test]
fn the_backlog_takes_one_more_value_while_it_cannot_be_written() {
    let value = limits::LARGE_VALUE_BYTES;
    for (records, unsubmitted, is_full) in [(1, 0, true), (0, 0, false), (1, value, false)] {
        let taking = taking(vec![0; unsubmitted]);
        assert_eq!(taking.is_backlog_full(progress(records, 0, value + 100), value), is_full);
        assert!(taking.is_backlog_full(progress(records, 0, 2 * value), value));
    }
}

#[test]
fn the_percentage_advances_with_each_large_value() {
    let value = limits::LARGE_VALUE_BYTES as u64;
    let after = |count: u64| percent_taken(progress(count, count * value, 0), 20 * value);
    assert!((0..20).all(|count| after(count) < after(count + 1)));
    assert_eq!(after(100_000), 100);
}
