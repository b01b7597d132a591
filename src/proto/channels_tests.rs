use super::*;

const CHUNK: usize = limits::CHANNEL_CHUNK_BYTES;
const FIRST: usize = limits::CHANNEL_FIRST_CREDIT_BYTES;
const WINDOW: usize = limits::CHANNEL_WINDOW_BYTES;

/// A proxy's end with these channels, each of which has a whole window of credit.
fn sender(ids: &[ChannelId]) -> Multiplexer<()> {
    let mut sender = Multiplexer::default();
    for id in ids {
        sender.insert(*id, ());
        sender.receive(*id, Signal::Credit((WINDOW - FIRST) as u32)).unwrap();
    }
    sender
}

fn frame(records: &[Record<'_>]) -> Vec<u8> {
    let mut sender = Multiplexer::<()>::default();
    records.iter().for_each(|record| sender.push(*record));
    sender.take_output()
}

/// Accepts every channel, and returns the data that has arrived.
fn accept(node: &mut Acceptor<()>, bytes: &[u8]) -> Result<Vec<u8>, ChannelError> {
    let mut data = Vec::new();
    node.receive(Instant::ZERO, bytes, |channels, arrival| match arrival {
        Arrival::Open(id, _) => channels.insert(id, ()),
        Arrival::Signal((), Signal::Data(bytes)) => data.extend(bytes),
        Arrival::Signal(..) => {}
    })?;
    Ok(data)
}

fn node() -> Acceptor<()> {
    let mut node = Acceptor::new(&Hello::client(), Instant::ZERO);
    assert_eq!(accept(&mut node, &frame(&[Record::Channel(1, Signal::Open(0))])), Ok(vec![]));
    node
}

#[test]
fn records_round_trip_and_truncated_ones_are_rejected() {
    use Signal::*;
    let signals = [Open(7), Data(b"abc"), Credit(u32::MAX), End, Close, Reset];
    let records = signals.map(|signal| Record::Channel(u64::MAX - 1, signal));
    for record in records.into_iter().chain([Record::Ping, Record::Receipt, Record::Retire]) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        assert_eq!(Record::take(&mut &bytes[..]), Ok(Some(record)));
        assert!((1..bytes.len()).all(|length| Record::take(&mut &bytes[..length]).is_err()));
    }
}

#[test]
fn short_message_joins_a_full_chunk_and_bulk_channels_take_turns() {
    let (mut sender, bulk) = (sender(&[1, 2, 3]), vec![0; 2 * WINDOW]);
    assert_eq!([1, 2].map(|id| sender.send(id, &bulk)), [CHUNK, 0]);
    assert_eq!(sender.send(3, b"renewal"), 7);
    assert_eq!(sender.next_writer(), None);
    let mut turns = Vec::new();
    while !sender.take_output().is_empty()
        && let Some((id, ())) = sender.next_writer()
    {
        assert_eq!(sender.send(3 - id, &bulk), 0, "it has overtaken the other");
        turns.push((id, sender.send(id, &bulk)));
    }
    assert_eq!(turns, [1, 2, 1, 2, 1, 2, 2].map(|id| (id, CHUNK)));
    // Both have used up their credit.
    sender.receive(2, Signal::Credit(5)).unwrap();
    assert_eq!((sender.next_writer(), sender.send(2, &bulk)), (Some((2, ())), 5));
}

#[test]
fn stream_of_short_messages_cannot_fill_a_stalled_socket() {
    let mut sender = sender(&[1]);
    sender.set_backlog(CHUNK);
    let accepted: usize = (0..1000).map(|_| sender.send(1, &[0; 1024])).sum();
    assert_eq!((accepted, sender.next_writer()), (limits::CHANNEL_LIGHT_BYTES, None));
    sender.take_output();
    sender.set_backlog(0);
    assert_eq!(sender.next_writer(), Some((1, ())));
}

#[test]
fn data_beyond_the_credit_is_an_error_and_that_of_a_closed_channel_is_dropped() {
    let (mut node, data) = (node(), [7; FIRST]);
    let full = frame(&[Record::Channel(1, Signal::Data(&data))]);
    let arrived: Vec<u8> = full.chunks(999).flat_map(|it| accept(&mut node, it).unwrap()).collect();
    assert_eq!(arrived, data);
    node.channels.grant(1, FIRST, 0);
    assert_eq!(accept(&mut node, &full), Ok(data.to_vec()));
    node.channels.grant(1, FIRST, FIRST);
    assert_eq!(accept(&mut node, &full), Err(ChannelError::OverCredit));
    node.channels.remove(1, Signal::Reset);
    assert_eq!(accept(&mut node, &full), Ok(vec![]));
}

#[test]
fn node_holds_little_for_a_sender_that_breaks_the_rules() {
    let reopens = frame(&[Record::Channel(1, Signal::Open(0))]);
    let huge = frame(&[Record::Channel(2, Signal::Data(&vec![0; 4 * CHUNK]))]);
    for bytes in [&reopens[..], &huge[..2 * CHUNK], &frame(&[Record::Receipt])] {
        assert_eq!(accept(&mut node(), bytes), Err(ChannelError::Malformed));
    }
    let (mut node, ping) = (node(), frame(&[Record::Ping]));
    let pings = (1..).find(|_| accept(&mut node, &ping).is_ok() && node.is_overflowing());
    assert!(pings < Some(CHUNK / 2), "{pings:?}");
}
