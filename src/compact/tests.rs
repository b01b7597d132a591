use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use proptest::collection::vec;
use proptest::prelude::*;

use super::{VecMap, VecSet};

proptest! {
    #[test]
    fn the_sort_is_stable(mut items in vec((0..20u8, any::<u32>()), 0..200)) {
        let mut expected = items.clone();
        expected.sort_by_key(|item| item.0);
        super::sort_by_key(&mut items, |item| item.0);
        prop_assert_eq!(items, expected);
    }

    #[test]
    fn a_map_behaves_as_a_b_tree(
        start in vec((0..20u8, any::<u8>()), 0..30),
        steps in vec((0..5u8, 0..20u8, any::<u8>()), 0..60),
    ) {
        let mut map = VecMap::from_iter(start.clone());
        let mut tree = BTreeMap::from_iter(start);
        for (step, key, value) in steps {
            match step {
                0 => prop_assert_eq!(map.insert(key, value), tree.insert(key, value)),
                1 => prop_assert_eq!(map.remove(&key), tree.remove(&key)),
                2 => {
                    let expected = tree.entry(key).or_insert(value);
                    prop_assert_eq!(map.entry(key).or_insert(value), expected);
                }
                3 => prop_assert_eq!(map.get_mut(&key), tree.get_mut(&key)),
                _ => {
                    map.retain(|other, _| other % 7 != key);
                    tree.retain(|other, _| other % 7 != key);
                }
            }
            prop_assert_eq!(format!("{map:?}"), format!("{tree:?}"));
            prop_assert_eq!(map.get(&key), tree.get(&key));
            let bounds = |key| [Included(key), Excluded(key), Unbounded];
            for start in bounds(key) {
                for end in bounds(key + 3) {
                    prop_assert!(map.range((start, end)).eq(tree.range((start, end))));
                }
            }
        }
    }

    #[test]
    fn a_set_behaves_as_a_b_tree(
        start in vec(0..20u8, 0..30),
        steps in vec((any::<bool>(), 0..20u8), 0..60),
    ) {
        let mut set = VecSet::from_iter(start.clone());
        let mut tree = BTreeSet::from_iter(start);
        let other: VecSet<_> = steps.iter().map(|step| step.1).collect();
        let other_tree: BTreeSet<_> = other.iter().copied().collect();
        prop_assert!((&set | &other).into_iter().eq(&tree | &other_tree));
        prop_assert!((&set & &other).into_iter().eq(&tree & &other_tree));
        prop_assert!((&set - &other).into_iter().eq(&tree - &other_tree));
        prop_assert_eq!(set.is_subset(&other), tree.is_subset(&other_tree));
        for (inserts, element) in steps {
            prop_assert_eq!(format!("{set:?}"), format!("{tree:?}"));
            prop_assert_eq!(set.contains(&element), tree.contains(&element));
            match inserts {
                true => prop_assert_eq!(set.insert(element), tree.insert(element)),
                false => prop_assert_eq!(set.remove(&element), tree.remove(&element)),
            }
        }
    }
}
