//! The Rust client's typed commands and watches.

use crate::common::Cluster;
use raftkv::client::Client;

#[test]
fn commands_and_a_watch_survive_the_loss_of_each_node() {
    let mut cluster = Cluster::start();
    let builder = cluster.nodes.iter().fold(Client::builder(), |b, node| b.endpoint(&node.client));
    let mut client = builder.database(2).build().unwrap();
    let mut watch = client.watch("config/", None).unwrap();
    for position in 0..3 {
        client.set("config/a", "1").unwrap();
        cluster.kill(position);
        client.set("other", "x").unwrap();
        assert!(!client.cas("config/a", "0", "2").unwrap());
        assert!(client.cas("config/a", "1", "2").unwrap());
        assert_eq!(client.get("config/a").unwrap().unwrap(), b"2");
        assert!(client.delete("config/a").unwrap());
        assert_eq!(client.get("config/a").unwrap(), None);
        for (event, value) in [("set", Some("1")), ("set", Some("2")), ("del", None)] {
            let change = watch.next().unwrap().unwrap();
            assert_eq!((&*change.event, &*change.key), (event, &b"config/a"[..]));
            assert_eq!(change.value, value.map(Vec::from));
        }
        cluster.restart(position);
        cluster.wait_until_caught_up();
    }
}
