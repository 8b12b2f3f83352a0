use std::collections::BTreeMap;
use std::io::Cursor;

use super::*;
use crate::LARGE;
use crate::tree::tests::tree;

/// A disk in memory. Its clones share the files, so a second store finds what the first has left.
#[derive(Clone, Default)]
pub(crate) struct MemoryDisk {
    pub(crate) files: Arc<Mutex<BTreeMap<FileName, Vec<u8>>>>,
    /// Its size in bytes. `None` for one that never fills.
    pub(crate) size: Option<u64>,
}

impl MemoryDisk {
    pub(crate) fn bytes(&self) -> u64 {
        self.files.lock().unwrap().values().map(|bytes| bytes.len() as u64).sum()
    }

    /// A store in which only the set `live` is needed.
    pub(crate) fn store(&self, max_cache_bytes: u64) -> Store {
        let needs = |sets: &mut HashSet<String>| {
            sets.retain(|set| set == "live");
            Ok(())
        };
        Store::new(Box::new(self.clone()), Box::new(needs), max_cache_bytes)
    }
}

impl Disk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<(FileName, u64, SystemTime)>> {
        let files = self.files.lock().unwrap();
        Ok(files.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64, SystemTime::now())).collect())
    }

    fn read(&self, name: &FileName) -> io::Result<Box<dyn ReadSeek>> {
        Ok(Box::new(Cursor::new(self.files.lock().unwrap().get(name).ok_or(ErrorKind::NotFound)?.clone())))
    }

    fn write(&self, name: &FileName, from: u64, _: u64) -> io::Result<Box<dyn Writing + '_>> {
        let mut files = self.files.lock().unwrap();
        let file = files.entry(name.clone()).or_default();
        if (file.len() as u64) < from {
            return Err(ErrorKind::InvalidInput.into());
        }
        file.truncate(from as usize);
        Ok(Box::new((self, name.clone())))
    }

    fn remove(&self, name: &FileName) -> io::Result<()> {
        self.files.lock().unwrap().remove(name);
        Ok(())
    }

    fn room(&self) -> u64 {
        self.size.map_or(u64::MAX, |size| size.saturating_sub(self.bytes()))
    }
}

impl Writing for (&MemoryDisk, FileName) {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.files.lock().unwrap().get_mut(&self.1).unwrap().extend(bytes);
        Ok(())
    }

    fn end(self: Box<Self>) -> io::Result<()> {
        let mut files = self.0.files.lock().unwrap();
        let bytes = files.remove(&self.1).unwrap();
        files.insert(FileName { is_complete: true, ..self.1 }, bytes);
        Ok(())
    }
}

/// A large object that differs for each seed.
pub(crate) fn large(seed: u8) -> Vec<u8> {
    (0..2 * LARGE).map(|at| (at % 251) as u8 ^ seed).collect()
}

fn send(store: &Store, scope: &str, bytes: &[u8]) -> Object {
    let object = Object::of(bytes);
    let mut intake = store.intake(Scope::of(scope), &store.pin().unwrap());
    intake.receive(object, 0, &mut &bytes[..]).and_then(|()| intake.flush()).unwrap();
    object
}

fn has(store: &Store, scope: &str, object: Object) -> bool {
    store.missing(Scope::of(scope), &[object]).unwrap().is_empty()
}

/// Stores a set with one file, as a client would.
fn record(store: &Store, set: &str, bytes: &[u8]) -> Object {
    let mut intake = store.intake(Scope::of("ana"), &store.pin().unwrap());
    let content = intake.add(bytes.len() as u64, &mut &bytes[..]).unwrap();
    let mut files = Tree::default();
    files.insert(crate::Name::parse("a").unwrap(), crate::Node::File(crate::FileEntry::plain(content))).unwrap();
    let roots = vec![intake.add_tree(&files).unwrap()];
    assert_eq!(intake.complete(&[Folder { set: set.into(), folder: "in".into(), roots }], u64::MAX).unwrap(), []);
    content
}

/// As if the time for which new records are kept were over.
fn age(store: &Store) {
    store.index().unwrap().records.values_mut().for_each(|record| record.fresh_until = Instant::now());
}

#[test]
fn an_object_is_stored_once_but_is_missing_for_all_who_have_not_sent_it() {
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
fn naming_the_root_or_the_files_of_somebody_else_makes_no_folder() {
    let store = MemoryDisk::default().store(u64::MAX);
    let secret = record(&store, "live", b"secret");
    let roots = store.roots("live", "in").unwrap().unwrap();
    let stolen = [Folder { set: "mine".into(), folder: "in".into(), roots: roots.clone() }];
    let mut intake = store.intake(Scope::of("rui"), &store.pin().unwrap());
    assert_eq!(intake.complete(&stolen, u64::MAX).unwrap(), [(roots[0], 0)]);
    intake.add_tree(&tree("a=secret")).unwrap();
    assert_eq!(intake.complete(&stolen, u64::MAX).unwrap(), [(secret, 0)]);
    assert_eq!(store.roots("mine", "in").unwrap(), None);
}

#[test]
fn wrong_bytes_are_refused_and_a_wrong_beginning_is_dropped() {
    let disk = MemoryDisk::default();
    let store = disk.store(u64::MAX);
    let scope = Scope::of("ana");
    let mut intake = store.intake(scope, &store.pin().unwrap());
    for (right, wrong) in [(b"one".to_vec(), b"two".to_vec()), (large(1), large(2))] {
        let error = intake.receive(Object::of(&right), 0, &mut &wrong[..]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
    }
    let object = Object::of(&large(1));
    assert!(intake.receive(object, 0, &mut &large(2)[..1000]).is_err());
    intake.receive(object, 1000, &mut &large(1)[1000..]).and_then(|()| intake.flush()).unwrap();
    assert_eq!(store.missing(scope, &[object]).unwrap(), [(object, 0)]);
    assert_eq!(disk.bytes(), 0);
}

#[test]
fn a_cut_transfer_continues_after_a_restart_but_only_in_its_scope() {
    let disk = MemoryDisk::default();
    let bytes = large(3);
    let object = Object::of(&bytes);
    let scope = Scope::of("ana");
    let first = disk.store(u64::MAX);
    assert!(first.intake(scope, &first.pin().unwrap()).receive(object, 0, &mut &bytes[..300_000]).is_err());
    let store = disk.store(u64::MAX);
    assert_eq!(store.missing(Scope::of("rui"), &[object]).unwrap(), [(object, 0)]);
    assert_eq!(store.missing(scope, &[object]).unwrap(), [(object, 262_144)]);
    store.intake(scope, &store.pin().unwrap()).receive(object, 262_144, &mut &bytes[262_144..]).unwrap();
    assert!(store.reader().load(object).unwrap() == bytes);
}

#[test]
fn the_cache_loses_what_was_used_longest_ago_and_never_what_is_needed() {
    let store = MemoryDisk::default().store(5 * LARGE);
    let live = record(&store, "live", &large(0));
    let dead = record(&store, "dead", &large(1));
    let pin = store.pin().unwrap();
    pin.add(&[Object::of(&large(2))]);
    let [pinned, used, unused, newest] = [2, 3, 4, 5].map(|seed| send(&store, "ana", &large(seed)));
    store.trim(0).unwrap();
    assert!(has(&store, "ana", dead), "its job may be about to come");
    assert!(!has(&store, "ana", used) && has(&store, "ana", unused));
    age(&store);
    send(&store, "ana", &large(3));
    store.trim(0).unwrap();
    let kept = [live, pinned, used].map(|object| has(&store, "ana", object));
    let others = [dead, unused, newest].into_iter().filter(|object| has(&store, "ana", *object)).count();
    assert_eq!((kept, others), ([true; 3], 1));
}

#[test]
fn the_cache_gives_way_when_the_disk_is_full_and_needed_files_do_not() {
    let disk = MemoryDisk { size: Some(5 * LARGE), ..MemoryDisk::default() };
    let store = disk.store(u64::MAX);
    let live = record(&store, "live", &large(0));
    let cached = send(&store, "ana", &large(1));
    let new = send(&store, "ana", &large(2));
    assert_eq!([live, cached, new].map(|object| has(&store, "ana", object)), [true, false, true]);
    assert_eq!(store.make_room(4 * LARGE).unwrap_err().kind(), ErrorKind::StorageFull);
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
fn a_pack_that_a_power_cut_has_shortened_is_ignored() {
    let disk = MemoryDisk::default();
    let object = send(&disk.store(u64::MAX), "ana", b"some bytes");
    while disk.files.lock().unwrap().values_mut().all(|file| file.pop().is_some()) {
        assert!(!has(&disk.store(u64::MAX), "ana", object));
    }
}
