//! Tests of the object store.

use std::collections::BTreeMap;
use std::io::Cursor;

use super::*;
use crate::LARGE_BYTES;
use crate::tree::tests::tree;

/// An in-memory disk. Clones share the same files, so a second store sees what the first one wrote.
#[derive(Clone, Default)]
pub(crate) struct MemoryDisk {
    pub(crate) files: Arc<Mutex<BTreeMap<StoreFileName, Vec<u8>>>>,
    /// The capacity in bytes. `None` means unlimited.
    pub(crate) size: Option<u64>,
}

impl MemoryDisk {
    pub(crate) fn bytes(&self) -> u64 {
        self.files.lock().unwrap().values().map(|bytes| bytes.len() as u64).sum()
    }

    /// A store in which only the set `live` is needed.
    pub(crate) fn store(&self, max_cache_bytes: u64) -> ObjectStore {
        let needs = |sets: &mut HashSet<String>| {
            sets.retain(|set| set == "live");
            Ok(())
        };
        ObjectStore::new(Box::new(self.clone()), Box::new(needs), max_cache_bytes)
    }
}

impl StoreDisk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<(StoreFileName, u64, SystemTime)>> {
        let files = self.files.lock().unwrap();
        Ok(files.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64, SystemTime::now())).collect())
    }

    fn read(&self, name: &StoreFileName) -> io::Result<Box<dyn ReadSeek>> {
        Ok(Box::new(Cursor::new(self.files.lock().unwrap().get(name).ok_or(ErrorKind::NotFound)?.clone())))
    }

    fn write(&self, name: &StoreFileName, from: u64, _: u64) -> io::Result<Box<dyn StoreFileWriter + '_>> {
        let mut files = self.files.lock().unwrap();
        let file = files.entry(name.clone()).or_default();
        if (file.len() as u64) < from {
            return Err(ErrorKind::InvalidInput.into());
        }
        file.truncate(from as usize);
        Ok(Box::new((self, name.clone())))
    }

    fn remove(&self, name: &StoreFileName) -> io::Result<()> {
        self.files.lock().unwrap().remove(name);
        Ok(())
    }

    fn free_bytes(&self) -> u64 {
        self.size.map_or(u64::MAX, |size| size.saturating_sub(self.bytes()))
    }
}

impl StoreFileWriter for (&MemoryDisk, StoreFileName) {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.files.lock().unwrap().get_mut(&self.1).unwrap().extend(bytes);
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<()> {
        let mut files = self.0.files.lock().unwrap();
        let bytes = files.remove(&self.1).unwrap();
        files.insert(StoreFileName { is_complete: true, ..self.1 }, bytes);
        Ok(())
    }
}

/// A large object that differs for each seed.
pub(crate) fn large(seed: u8) -> Vec<u8> {
    (0..2 * LARGE_BYTES).map(|at| (at % 251) as u8 ^ seed).collect()
}

fn send(store: &ObjectStore, scope: &str, bytes: &[u8]) -> Object {
    let object = Object::of(bytes);
    let mut writer = store.writer(AccessScope::of(scope), &store.pin().unwrap());
    writer.receive(object, 0, &mut &bytes[..]).and_then(|()| writer.flush()).unwrap();
    object
}

fn has(store: &ObjectStore, scope: &str, object: Object) -> bool {
    store.missing(AccessScope::of(scope), &[object]).unwrap().is_empty()
}

/// Stores a set with one file, as a client would.
fn record(store: &ObjectStore, set: &str, bytes: &[u8]) -> Object {
    let mut writer = store.writer(AccessScope::of("ana"), &store.pin().unwrap());
    let content = writer.add(bytes.len() as u64, &mut &bytes[..]).unwrap();
    let mut files = Tree::default();
    files
        .insert(crate::TreePath::parse("a").unwrap(), crate::TreeNode::File(crate::FileEntry::plain(content)))
        .unwrap();
    let roots = vec![writer.add_tree(&files).unwrap()];
    assert_eq!(writer.complete(&[Folder { set: set.into(), folder: "in".into(), roots }], u64::MAX).unwrap(), []);
    content
}

/// Ends the grace period of all records.
fn expire_grace(store: &ObjectStore) {
    store.index().unwrap().records.values_mut().for_each(|record| record.grace_until = Instant::now());
}

#[test]
fn an_object_is_stored_once_but_is_missing_in_other_scopes() {
    for bytes in [vec![7; 100_000], large(0)] {
        let disk = MemoryDisk::default();
        let object = send(&disk.store(u64::MAX), "ana", &bytes);
        let store = disk.store(u64::MAX);
        assert!(has(&store, "ana", object) && !has(&store, "rui", object));
        send(&store, "rui", &bytes);
        assert!(has(&disk.store(u64::MAX), "rui", object));
        assert!(disk.bytes() < object.size + 1000);
    }
}

#[test]
fn a_folder_cannot_reference_objects_of_another_scope() {
    let store = MemoryDisk::default().store(u64::MAX);
    let secret = record(&store, "live", b"secret");
    let roots = store.roots("live", "in").unwrap().unwrap();
    let stolen = [Folder { set: "mine".into(), folder: "in".into(), roots: roots.clone() }];
    let mut writer = store.writer(AccessScope::of("rui"), &store.pin().unwrap());
    assert_eq!(writer.complete(&stolen, u64::MAX).unwrap(), [(roots[0], 0)]);
    writer.add_tree(&tree("a=secret")).unwrap();
    assert_eq!(writer.complete(&stolen, u64::MAX).unwrap(), [(secret, 0)]);
    assert_eq!(store.roots("mine", "in").unwrap(), None);
}

#[test]
fn corrupt_bytes_are_refused_and_a_corrupt_prefix_is_dropped() {
    let disk = MemoryDisk::default();
    let store = disk.store(u64::MAX);
    let scope = AccessScope::of("ana");
    let mut writer = store.writer(scope, &store.pin().unwrap());
    for (right, wrong) in [(b"one".to_vec(), b"two".to_vec()), (large(1), large(2))] {
        let error = writer.receive(Object::of(&right), 0, &mut &wrong[..]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
    }
    let object = Object::of(&large(1));
    assert!(writer.receive(object, 0, &mut &large(2)[..1000]).is_err());
    writer.receive(object, 1000, &mut &large(1)[1000..]).and_then(|()| writer.flush()).unwrap();
    assert_eq!(store.missing(scope, &[object]).unwrap(), [(object, 0)]);
    assert_eq!(disk.bytes(), 0);
}

#[test]
fn an_interrupted_transfer_resumes_after_a_restart_but_only_in_its_scope() {
    let disk = MemoryDisk::default();
    let bytes = large(3);
    let object = Object::of(&bytes);
    let scope = AccessScope::of("ana");
    let first = disk.store(u64::MAX);
    assert!(first.writer(scope, &first.pin().unwrap()).receive(object, 0, &mut &bytes[..300_000]).is_err());
    let store = disk.store(u64::MAX);
    assert_eq!(store.missing(AccessScope::of("rui"), &[object]).unwrap(), [(object, 0)]);
    assert_eq!(store.missing(scope, &[object]).unwrap(), [(object, 262_144)]);
    store.writer(scope, &store.pin().unwrap()).receive(object, 262_144, &mut &bytes[262_144..]).unwrap();
    assert!(store.reader().load(object).unwrap() == bytes);
}

#[test]
fn the_cache_evicts_least_recently_used_files_but_never_needed_ones() {
    let store = MemoryDisk::default().store(5 * LARGE_BYTES);
    let live = record(&store, "live", &large(0));
    let dead = record(&store, "dead", &large(1));
    let pin = store.pin().unwrap();
    pin.add(&[Object::of(&large(2))]);
    let [pinned, used, unused, newest] = [2, 3, 4, 5].map(|seed| send(&store, "ana", &large(seed)));
    store.trim(0).unwrap();
    assert!(has(&store, "ana", dead), "its job may be about to come");
    assert!(!has(&store, "ana", used) && has(&store, "ana", unused));
    expire_grace(&store);
    send(&store, "ana", &large(3));
    store.trim(0).unwrap();
    let kept = [live, pinned, used].map(|object| has(&store, "ana", object));
    let others = [dead, unused, newest].into_iter().filter(|object| has(&store, "ana", *object)).count();
    assert_eq!((kept, others), ([true; 3], 1));
}

#[test]
fn a_full_disk_evicts_cached_files_but_not_needed_ones() {
    let disk = MemoryDisk { size: Some(5 * LARGE_BYTES), ..MemoryDisk::default() };
    let store = disk.store(u64::MAX);
    let live = record(&store, "live", &large(0));
    let cached = send(&store, "ana", &large(1));
    let new = send(&store, "ana", &large(2));
    assert_eq!([live, cached, new].map(|object| has(&store, "ana", object)), [true, false, true]);
    assert_eq!(store.ensure_space(4 * LARGE_BYTES).unwrap_err().kind(), ErrorKind::StorageFull);
    assert!(has(&store, "ana", live));
}

#[test]
fn a_damaged_object_counts_as_missing_and_can_be_sent_again() {
    for bytes in [vec![7; 1000], large(0)] {
        let disk = MemoryDisk::default();
        let store = disk.store(u64::MAX);
        let object = send(&store, "ana", &bytes);
        disk.files.lock().unwrap().values_mut().for_each(|file| file[5] ^= 1);
        assert_eq!(store.verify(object).unwrap_err().kind(), ErrorKind::InvalidData);
        assert!(!has(&store, "ana", object));
        send(&store, "ana", &bytes);
        store.verify(object).unwrap();
    }
}

#[test]
fn a_truncated_pack_is_ignored() {
    let disk = MemoryDisk::default();
    let object = send(&disk.store(u64::MAX), "ana", b"some bytes");
    while disk.files.lock().unwrap().values_mut().all(|file| file.pop().is_some()) {
        assert!(!has(&disk.store(u64::MAX), "ana", object));
    }
}
