//! Tests of transfers between a peer and a minimal master, over an unreliable loopback connection.

use std::io::{Seek, SeekFrom};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use super::*;
use crate::local::LocalObjects;
use crate::store::tests::{MemoryDisk, large};
use crate::store::{AccessScope, Folder, ObjectStore};
use crate::{FileEntry, LARGE_BYTES, MAX_ENTRIES, Tree, TreeNode, TreePath, listing};

fn serve(store: Weak<ObjectStore>, mut link: TransferLink) -> io::Result<()> {
    loop {
        let request = link.read_request()?;
        let store = store.upgrade().ok_or(ErrorKind::NotFound)?;
        if request.action == LinkAction::Get {
            match request.objects.first().filter(|_| request.verify).map_or(Ok(()), |(first, _)| store.verify(*first)) {
                Ok(()) => link.answer_with_objects(&request.objects, &mut store.reader())?,
                Err(error) => link.answer(Err(error))?,
            }
            continue;
        }
        let mut writer = store.writer(AccessScope::of(""), &store.pin()?);
        let mut put = || {
            while let Some((object, from)) = link.next_object()? {
                writer.receive(object, from, &mut link)?;
            }
            Ok(LinkAnswer { missing: writer.complete(&request.folders, 4 * LARGE_BYTES)?, ..LinkAnswer::default() })
        };
        let answer = put();
        writer.flush()?;
        link.answer(answer)?;
    }
}

/// A connection that counts the bytes transferred in both directions, and fails once they exceed a limit.
struct FlakyStream(TcpStream, u64, Arc<AtomicU64>);

impl FlakyStream {
    fn count(&mut self, count: usize) -> io::Result<usize> {
        self.2.fetch_add(count as u64, SeqCst);
        self.1 = self.1.checked_sub(count as u64).ok_or(ErrorKind::ConnectionReset)?;
        Ok(count)
    }
}

impl Read for FlakyStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = buffer.len().min(1000);
        self.0.read(&mut buffer[..limit]).and_then(|count| self.count(count))
    }
}

impl Write for FlakyStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(&bytes[..bytes.len().min(1000)]).and_then(|count| self.count(count))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A master with a store, and a pool of links to it.
struct TestMaster {
    disk: MemoryDisk,
    store: Arc<ObjectStore>,
    pool: LinkPool,
    transferred: Arc<AtomicU64>,
    /// The number of bytes after which each connection fails.
    break_after: u64,
    serving: std::sync::Mutex<Option<std::thread::JoinHandle<io::Result<()>>>>,
}

impl TestMaster {
    fn new(break_after: u64) -> TestMaster {
        let disk = MemoryDisk::default();
        let store = Arc::new(disk.store(u64::MAX));
        TestMaster {
            disk,
            store,
            pool: LinkPool::default(),
            transferred: Arc::default(),
            break_after,
            serving: Default::default(),
        }
    }

    /// Runs `work` as a peer, and returns its result and the number of bytes transferred.
    fn with_peer<T>(&self, work: impl FnOnce(&TransferPeer<'_>) -> T) -> (T, u64) {
        let connect = |has_failed| {
            let mut serving = self.serving.lock().unwrap();
            // Wait until the master has noticed the disconnect before connecting again.
            serving.take().filter(|_| has_failed || self.break_after < u64::MAX).map(std::thread::JoinHandle::join);
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let near = TcpStream::connect(listener.local_addr()?)?;
            let (far, _) = listener.accept()?;
            [&near, &far].iter().try_for_each(|socket| socket.set_nodelay(true))?;
            let store = Arc::downgrade(&self.store);
            *serving = Some(std::thread::spawn(move || serve(store, TransferLink::new(Box::new(far)))));
            Ok(TransferLink::new(Box::new(FlakyStream(near, self.break_after, Arc::clone(&self.transferred)))))
        };
        let before = self.transferred.load(SeqCst);
        let done = work(&TransferPeer::new(&self.pool, Some(&connect), LinkRequest::default(), &|| Ok(())));
        (done, self.transferred.load(SeqCst) - before)
    }

    fn upload(&self, set: &str, (tree, local): &mut (Tree, LocalObjects)) -> (io::Result<Object>, u64) {
        let root = listing::write(tree, &mut local.listings);
        let folder = Folder { set: set.into(), folder: "in".into(), roots: vec![root] };
        self.with_peer(|peer| peer.put(vec![folder], &[root], &mut &*local, &|_| {}).map(|()| root))
    }

    fn download(&self, root: Object, into: &ObjectStore) -> (io::Result<Tree>, u64) {
        self.with_peer(|peer| fetch(peer, root, into))
    }
}

fn fetch(peer: &TransferPeer<'_>, root: Object, into: &ObjectStore) -> io::Result<Tree> {
    let tree = peer.fetch_tree(into, AccessScope::of(""), root, MAX_ENTRIES)?;
    let objects = Vec::from_iter(tree.files().map(|(_, file)| file.content));
    peer.fetch(into, AccessScope::of(""), &objects, &into.pin()?).map(|()| tree)
}

/// Builds a project with a script, two large files and forty small files.
fn project(script: &str) -> (Tree, LocalObjects) {
    let small = (0..40).map(|number| (format!("data/{number}"), vec![number; 1000]));
    let others = [("run".to_owned(), script.into()), ("data/a".to_owned(), large(1)), ("data/b".to_owned(), large(2))];
    let (mut tree, mut local): (Tree, LocalObjects) = Default::default();
    for (name, bytes) in small.chain(others) {
        tree.insert(TreePath::parse(name).unwrap(), TreeNode::File(FileEntry::plain(Object::of(&bytes)))).unwrap();
        local.contents.insert(Object::of(&bytes), bytes);
    }
    (tree, local)
}

#[test]
fn after_an_edit_only_the_edited_file_is_transferred() {
    let master = TestMaster::new(u64::MAX);
    let worker = MemoryDisk::default().store(u64::MAX);
    for (script, limit) in [("one", 5 * LARGE_BYTES), ("two", 2000)] {
        let (root, up) = master.upload(script, &mut project(script));
        let (tree, down) = master.download(root.unwrap(), &worker);
        assert!(tree.unwrap() == project(script).0 && up < limit && down < limit, "{up} and {down} bytes");
    }
}

#[test]
fn transfers_resume_after_a_broken_connection() {
    let master = TestMaster::new(LARGE_BYTES + 20_000);
    let worker = MemoryDisk::default().store(u64::MAX);
    let (root, up) = master.upload("set", &mut project("one"));
    let (tree, down) = master.download(root.unwrap(), &worker);
    assert!(
        tree.unwrap() == project("one").0 && up < 5 * LARGE_BYTES && down < 5 * LARGE_BYTES,
        "{up} and {down} bytes"
    );
    assert!(worker.reader().load(Object::of(&large(2))).unwrap() == large(2));
}

#[test]
fn threads_that_want_the_same_files_fetch_them_once() {
    let master = TestMaster::new(u64::MAX);
    let root = master.upload("set", &mut project("one")).0.unwrap();
    let worker = MemoryDisk::default().store(u64::MAX);
    let before = master.transferred.load(SeqCst);
    std::thread::scope(|scope| (0..6).for_each(|_| _ = scope.spawn(|| master.download(root, &worker).0.unwrap())));
    assert!(master.transferred.load(SeqCst) - before < 5 * LARGE_BYTES);
}

#[test]
fn a_file_that_has_changed_or_is_too_large_is_refused_and_no_folder_is_made() {
    let master = TestMaster::new(u64::MAX);
    for changed in [b"two".to_vec(), b"o".to_vec()] {
        let mut inputs = project("one");
        inputs.1.contents.insert(Object::of(b"one"), changed);
        assert!(master.upload("set", &mut inputs).0.is_err());
    }
    let (mut tree, local) = project("one");
    let huge = FileEntry::plain(Object { size: 1 << 40, ..Object::of(b"") });
    tree.insert(TreePath::parse("huge").unwrap(), TreeNode::File(huge)).unwrap();
    let (refused, transferred) = master.upload("set", &mut (tree, local));
    assert!(refused.unwrap_err().kind() == ErrorKind::FileTooLarge && transferred < 2000);
    assert_eq!(master.store.roots("set", "in").unwrap(), None);
}

#[test]
fn a_file_that_is_damaged_on_the_master_is_refused_and_the_next_upload_repairs_it() {
    let master = TestMaster::new(u64::MAX);
    let worker = MemoryDisk::default().store(u64::MAX);
    let root = master.upload("set", &mut project("one")).0.unwrap();
    master.disk.files.lock().unwrap().values_mut().find(|bytes| **bytes == large(1)).unwrap()[9] ^= 1;
    assert_eq!(master.download(root, &worker).0.unwrap_err().kind(), ErrorKind::InvalidData);
    master.upload("set", &mut project("one")).0.unwrap();
    master.download(root, &worker).0.unwrap();
}

#[test]
fn large_transfers_leave_links_for_small_ones_and_for_the_other_direction() {
    let master = TestMaster::new(u64::MAX);
    let root = master.upload("set", &mut project("one")).0.unwrap();
    let begin = |bytes| {
        let mut permit = master.pool.permit(LinkAction::Put, bytes);
        permit.wait(&|| Err(crate::stopped())).ok().map(|_| permit)
    };
    let mut uploads = Vec::from_iter((0..MAX_LINKS).filter_map(|_| begin(100 * LARGE_BYTES)));
    assert_eq!(uploads.len(), MAX_LINKS - 2);
    master.upload("other", &mut project("two")).0.unwrap();
    master.download(root, &MemoryDisk::default().store(u64::MAX)).0.unwrap();
    assert!(begin(LARGE_BYTES).is_some());
    uploads.pop();
    assert!(begin(100 * LARGE_BYTES).is_some());
}

#[test]
fn an_upload_longer_than_its_timeout_survives_a_disconnect() {
    let (tree, mut local) = project("one");
    let root = listing::write(&tree, &mut local.listings);
    let folder = Folder { set: "set".into(), folder: "in".into(), roots: vec![root] };
    let timeout = Duration::from_millis(500);
    let slow = std::sync::Once::new();
    let progress = &|bytes: u64| {
        if bytes > 10_000 {
            slow.call_once(|| std::thread::sleep(timeout));
        }
    };
    let (sent, _) = TestMaster::new(3 * LARGE_BYTES).with_peer(|peer| {
        let peer = TransferPeer { timeout, progress, template: LinkRequest::default(), ..*peer };
        peer.put(vec![folder], &[root], &mut &local, &|_| {})
    });
    sent.unwrap();
}

#[test]
fn objects_are_compressed_only_for_a_side_that_has_offered_to_decode_them() {
    let content = &large(1)[..BUFFER_BYTES + 9];
    let part = (Object::of(content), 5);
    for (request, is_compressed) in [("{}\n\n", false), ("{\"ZSTD\":true}\n\n", true)] {
        let mut wire = tempfile::tempfile().unwrap();
        wire.write_all(request.as_bytes()).and_then(|()| wire.rewind()).unwrap();
        let mut sender = TransferLink { is_remote: true, ..TransferLink::new(Box::new(wire.try_clone().unwrap())) };
        let local =
            LocalObjects { contents: [(part.0, content.to_vec())].into_iter().collect(), ..LocalObjects::default() };
        sender.read_request().and_then(|_| sender.answer_with_objects(&[part], &mut &local)).unwrap();
        assert_eq!(wire.stream_position().unwrap() < 2000, is_compressed);

        wire.seek(SeekFrom::Start(request.len() as u64)).unwrap();
        let mut receiver = TransferLink::new(Box::new(wire));
        assert_eq!(receiver.read_answer(&|| Ok(())).unwrap().zstd, is_compressed);
        assert_eq!(receiver.next_object().unwrap(), Some(part));
        let mut received = Vec::new();
        receiver.read_to_end(&mut received).unwrap();
        assert!(received == content[5..] && receiver.next_object().unwrap().is_none());
    }
}
