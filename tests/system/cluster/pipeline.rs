//! A read pipeline whose replies exceed the client output limit is answered as fast as the client
//! reads.

use std::time::Duration;

use crate::common::Cluster;
use crate::common::client::{Reply, encode};
use crate::common::cluster::Options;

const VALUE_BYTES: usize = 100_000;
const READS: usize = 1000;

/// Reaching 64 MiB of replies must not close a connection whose client keeps reading.
#[test]
fn pipeline_of_large_reads_is_answered_completely() {
    let cluster = Cluster::start_with(Options { nodes: 1, ..Options::default() });
    let mut client = cluster.client(0);
    let value = "v".repeat(VALUE_BYTES);
    assert_eq!(client.must(&["SET", "large", &value]), Reply::ok());
    for mode in ["linearizable", "stale"] {
        assert_eq!(client.must(&["CLIENT", "READMODE", mode]), Reply::ok());
        assert_eq!(client.must(&["SET", "large", &value]), Reply::ok());

        // 1. Send all reads at once, leave the replies unread for a while, then send a write.
        let mut bytes = Vec::new();
        (0..READS).for_each(|_| encode(&["GET", "large"], &mut bytes));
        client.send_raw(&bytes).unwrap();
        assert_eq!(client.receive().expect("the first reply").text().len(), VALUE_BYTES);
        std::thread::sleep(Duration::from_millis(300));
        client.send(&["SET", "large", "small"]).unwrap();
        client.send(&["GET", "large"]).unwrap();

        // 2. Another client is served meanwhile and does not see that write.
        let mut other = cluster.client(0);
        assert_eq!(other.must(&["STRLEN", "large"]), Reply::Integer(VALUE_BYTES as i64));

        // 3. Each of them is answered, in order.
        for _ in 1..READS {
            assert_eq!(
                client.receive().expect("the connection stays open").text().len(),
                VALUE_BYTES
            );
        }
        assert_eq!(client.receive().unwrap(), Reply::ok());
        assert_eq!(client.receive().unwrap(), Reply::bulk("small"));
    }
}
