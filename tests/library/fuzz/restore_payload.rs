//! Replays the committed corpus of the fuzz target `restore_payload`.

#[path = "../../../fuzz/checks/restore_payload.rs"]
mod checks;

/// The corpus has what Redis 6.2, 7.4 and 8.8 and Valkey 9.1 dump for each of their encodings.
#[test]
fn payloads_of_each_encoding_are_accepted_and_survive_corruption() {
    let mut tags = std::collections::BTreeSet::new();
    crate::fuzz::corpus::replay("restore_payload", &Vec::new(), 25, |data| {
        if checks::check(data) {
            tags.insert(data[2]);
        }
        for at in (2..data.len()).step_by(1 + data.len() / 100) {
            let mut changed = data.to_vec();
            changed[at] ^= 1 << (at % 8);
            checks::check(&changed);
            assert!(!checks::check(&data[..at]), "a truncated payload was accepted");
        }
    });
    let expected = [0, 2, 4, 5, 11, 12, 13, 14, 15, 16, 17, 18, 20, 21, 22, 24, 25, 27];
    assert_eq!(tags, expected.into());
}
