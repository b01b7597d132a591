//! Compares the tree with simple models.

use raftkv_base::types::CommandSet;

use super::edit::ROOT_ENTRY_BYTES;
use super::*;
use crate::rng::Rng;

#[test]
fn runs_and_huge_elements_match_a_list_and_keep_the_root_small() {
    [CommandSet::FIFTH, CommandSet::SEVENTH, CommandSet::NINTH]
        .into_iter()
        .for_each(compare_with_a_list);
}

fn compare_with_a_list(set: CommandSet) {
    let (store, rng) = (&mut Store::new(), Rng::new(1));
    store.raise(set);
    let (mut list, mut model) = (Collection::new(Kind::List), Vec::<Vec<u8>>::new());
    let below = |bound: usize| rng.draw() as usize % bound;
    for step in 0..3000_usize {
        let rank = below(model.len() + 1);
        if step % 1000 < 100 || model.is_empty() {
            let size = [1, 30, 900, 3 * ROOT_ENTRY_BYTES][below(4)];
            let values = (0..1 + below(40_000 / size)).map(|at| vec![at as u8; below(size)]);
            let (mut values, is_reverse): (Vec<_>, _) = (values.collect(), step % 2 == 0);
            let run = Run::of(store, values.iter().map(|it| (&b""[..], &it[..])), is_reverse);
            values.truncate(run.count());
            if is_reverse {
                values.reverse();
            }
            list.insert_run(store, rank, run);
            model.splice(rank..rank, values);
        } else {
            let rank = rank.min(model.len() - 1);
            model.drain(rank..rank + list.remove_at(store, rank, 1 + below(400)));
        }
        assert!(list.root_node(store).len() <= ROOT_ENTRY_BYTES);
        list = Collection::decode(&list.encode(store));
        if step % 50 == 0 {
            let values = list.iter(store, 0..list.count(), false).map(|(_, value)| value);
            assert!(values.eq(model.iter().map(|value| &value[..])));
        }
    }
    while list.remove_at(store, 0, 99) > 0 {}
    assert_eq!((list.count(), store.stored()), (0, 0));
}

#[test]
fn entries_next_to_a_large_one_do_not_copy_it() {
    let (store, large) = (&mut Store::new(), vec![7; 1 << 20]);
    store.raise(CommandSet::SEVENTH);
    let mut tree = Collection::new(Kind::Stream);
    tree.insert(store, (b"mm", &large), b"mm");
    let budget = store.work().until(large.len() as u64);
    let keys = ["a", "z", "m", "mma", "ml", "mn"].map(str::as_bytes);
    for key in keys {
        tree.insert(store, (key, key), key);
    }
    assert!(keys.into_iter().all(|key| tree.get(store, key) == Some(key)));
    assert!(tree.seek(store, b"mm") == (3, Some(&large[..])));
    assert!(keys.into_iter().all(|key| tree.remove(store, key)));
    assert!(!store.work().is_over(budget));
}

#[test]
fn a_queue_matches_its_model_and_pads_only_the_pages_at_its_ends() {
    let used_bytes = [CommandSet::FOURTH, CommandSet::FIFTH].map(|set| {
        let (store, rng) = (&mut Store::new(), Rng::new(1));
        store.raise(set);
        let mut queue = Collection::new(Kind::List);
        let mut model = std::collections::VecDeque::new();
        for step in 0..30_000 {
            let value = vec![step as u8; rng.draw() as usize % 300];
            match rng.draw() % 6 {
                0 if model.pop_front().is_some() => _ = queue.remove_at(store, 0, 1),
                1 if model.pop_back().is_some() => _ = queue.remove_at(store, model.len(), 1),
                2 | 3 => {
                    queue.insert_at(store, 0, (b"", &value));
                    model.push_front(value);
                }
                _ => {
                    queue.insert_at(store, model.len(), (b"", &value));
                    model.push_back(value);
                }
            }
        }
        assert!(queue.height > 1);
        let values = queue.iter(store, 0..queue.count(), false).map(|(_, value)| value);
        assert!(values.eq(model.iter().map(|value| &value[..])));
        store.used_bytes()
    });
    assert!(used_bytes[1] < used_bytes[0] + used_bytes[0] / 50, "{used_bytes:?}");
}

#[test]
fn matches_an_ordered_map_and_frees_its_pages() {
    let (store, rng) = (&mut Store::new(), Rng::new(1));
    store.raise(raftkv_base::types::CommandSet::THIRD);
    let (mut tree, mut model) = (Collection::new(Kind::Hash), std::collections::BTreeMap::new());
    for step in 0..40_000 {
        let number = rng.draw() % 5000;
        let key = format!("{number:0width$}", width = if number % 50 == 0 { 900 } else { 1 })
            .into_bytes();
        let value = vec![0; (rng.draw() % if step % 20 == 0 { 3000 } else { 30 }) as usize];
        if rng.draw() % 40_000 > step {
            assert_eq!(tree.put(store, &key, &value), model.insert(key.clone(), value).is_none());
        } else {
            assert_eq!(tree.remove(store, &key), model.remove(&key).is_some());
        }
        if step % 500 == 0 {
            tree = Collection::decode(&tree.encode(store));
            for (rank, (key, value)) in model.iter().enumerate() {
                assert_eq!(tree.at(store, rank), (&key[..], &value[..]));
            }
            // Mostly ascending, with keys that are present, absent and out of order.
            for key in model.keys().step_by(1 + step as usize / 500 % 7) {
                for key in [&key[..key.len() - 1], key, &[key, &b"x"[..]].concat()] {
                    assert_eq!(tree.get_onward(store, key), model.get(key).map(|it| &it[..]));
                }
            }
            assert_eq!(tree.seek(store, &key).0, model.range(..key).count());
            assert!(
                tree.iter(store, 0..tree.count(), true)
                    .eq(model.iter().rev().map(|(key, value)| (&key[..], &value[..])))
            );
        }
    }
    assert!(tree.height > 1);
    while tree.remove_at(store, tree.count() / 2, 7) > 0 {}
    assert_eq!((tree.count(), store.stored()), (0, 0));
}
