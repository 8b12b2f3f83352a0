//! Compares the map and the set with those of the standard library.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;

use proptest::prelude::*;

use crate::map::CHUNK_SIZE;
use crate::{SortedMap, SortedSet};

const KEYS: u16 = 400;

#[derive(Clone, Debug)]
enum MapOperation {
    /// Inserts a run of consecutive keys (first key, count), which fills and splits chunks.
    Insert(u16, u16),
    Remove(u16, u16),
    Count(u16),
    PopFirst(u16),
    PopLast(u16),
    /// Removes all keys except the multiples of this number, which leaves chunks to be merged.
    Thin(u16),
    ChangeAll,
}

fn step() -> impl Strategy<Value = MapOperation> {
    prop_oneof![
        4 => (0..KEYS, 1..80_u16).prop_map(|(first, count)| MapOperation::Insert(first, count)),
        2 => (0..KEYS, 1..80_u16).prop_map(|(first, count)| MapOperation::Remove(first, count)),
        4 => (0..KEYS).prop_map(MapOperation::Count),
        1 => (1..40_u16).prop_map(MapOperation::PopFirst),
        1 => (1..40_u16).prop_map(MapOperation::PopLast),
        1 => (2..20_u16).prop_map(MapOperation::Thin),
        1 => Just(MapOperation::ChangeAll),
    ]
}

fn bound() -> impl Strategy<Value = Bound<u16>> {
    prop_oneof![Just(Bound::Unbounded), (0..KEYS).prop_map(Bound::Included), (0..KEYS).prop_map(Bound::Excluded)]
}

fn apply(step: &MapOperation, ours: &mut SortedMap<u16, u32>, model: &mut BTreeMap<u16, u32>) {
    match *step {
        MapOperation::Insert(first, count) => {
            (first..first + count)
                .for_each(|key| assert_eq!(ours.insert(key, count.into()), model.insert(key, count.into())));
        }
        MapOperation::Remove(first, count) => {
            (first..first + count).for_each(|key| assert_eq!(ours.remove(&key), model.remove(&key)));
        }
        MapOperation::Count(key) => {
            let counted = ours.entry(key).and_modify(|count| *count += 1).or_default();
            assert_eq!(counted, model.entry(key).and_modify(|count| *count += 1).or_default());
        }
        MapOperation::PopFirst(count) => (0..count).for_each(|_| assert_eq!(ours.pop_first(), model.pop_first())),
        MapOperation::PopLast(count) => (0..count).for_each(|_| assert_eq!(ours.pop_last(), model.pop_last())),
        MapOperation::Thin(every) => {
            ours.retain(|key, _| key % every == 0);
            model.retain(|key, _| key % every == 0);
        }
        MapOperation::ChangeAll => {
            for (key, value) in ours.iter_mut() {
                *value += u32::from(*key);
            }
            for (key, value) in model.iter_mut() {
                *value += u32::from(*key);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn the_map_behaves_like_a_b_tree(steps in prop::collection::vec((step(), 0..KEYS, bound(), bound()), 1..40)) {
        let mut ours = SortedMap::new();
        let mut model = BTreeMap::new();
        for (step, key, from, to) in steps {
            apply(&step, &mut ours, &mut model);
            prop_assert_eq!(ours.len(), model.len());
            prop_assert!(ours.iter().eq(&model));
            prop_assert_eq!(ours.get_key_value(&key), model.get_key_value(&key));
            prop_assert_eq!(ours.last_key_value(), model.last_key_value());
            let within = || model.iter().filter(|(key, _)| std::ops::RangeBounds::contains(&(from, to), key));
            prop_assert!(ours.range((from, to)).eq(within()));
            prop_assert!(ours.range((from, to)).rev().eq(within().rev()));
            prop_assert!(ours.is_empty() || ours.chunks.iter().all(|chunk| (1..=CHUNK_SIZE).contains(&chunk.len())));
        }
        let rebuilt: SortedMap<u16, u32> = model.clone().into_iter().rev().collect();
        let hasher = RandomState::new();
        prop_assert_eq!(hasher.hash_one(&ours), hasher.hash_one(&rebuilt));
        prop_assert_eq!(&ours, &rebuilt);
        prop_assert_eq!(format!("{ours:?}"), format!("{model:?}"));
        prop_assert!(ours.into_iter().eq(model));
    }

    #[test]
    fn two_sets_compare_like_b_trees(one in prop::collection::vec(0..6_u8, 0..6), other in prop::collection::vec(0..6_u8, 0..6)) {
        let ours = [&one, &other].map(|members| members.iter().copied().collect::<SortedSet<u8>>());
        let model = [&one, &other].map(|members| members.iter().copied().collect::<BTreeSet<u8>>());
        prop_assert!(ours[0].difference(&ours[1]).eq(model[0].difference(&model[1])));
        prop_assert!(ours[0].intersection(&ours[1]).eq(model[0].intersection(&model[1])));
        prop_assert_eq!(ours[0].is_subset(&ours[1]), model[0].is_subset(&model[1]));
        prop_assert_eq!(ours[0].is_disjoint(&ours[1]), model[0].is_disjoint(&model[1]));
        prop_assert_eq!(ours[0] == ours[1], model[0] == model[1]);
        prop_assert_eq!(ours[0].cmp(&ours[1]), model[0].cmp(&model[1]));
    }
}

#[test]
fn ascending_keys_fill_their_chunks_and_a_thinned_map_gives_chunks_back() {
    let mut map: SortedMap<usize, ()> = (0..100 * CHUNK_SIZE).map(|key| (key, ())).collect();
    assert_eq!(map.chunks.len(), 100);
    map.retain(|key, ()| key % CHUNK_SIZE == 0);
    assert_eq!(map.chunks.len(), 7, "100 entries, 16 in a chunk");
}
