//! Tests of preparing a job's directory and collecting its outputs.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use super::*;
use crate::Object;
use crate::store::AccessScope;
use crate::store::tests::MemoryDisk;
use crate::tree::tests::{name, tree};

/// A worker whose store contains the objects `1` and `2`.
struct CheckoutFixture {
    dir: tempfile::TempDir,
    disk: MemoryDisk,
    store: ObjectStore,
    spares: SpareCheckouts,
}

impl CheckoutFixture {
    fn new() -> CheckoutFixture {
        let disk = MemoryDisk::default();
        let fixture = CheckoutFixture {
            dir: tempfile::tempdir().unwrap(),
            store: disk.store(u64::MAX),
            disk,
            spares: SpareCheckouts::default(),
        };
        fixture.fill();
        fixture
    }

    fn fill(&self) {
        let mut writer = self.store.writer(AccessScope::of(""), &self.store.pin().unwrap());
        [b"1", b"2"].iter().for_each(|bytes| _ = writer.add(1, &mut &bytes[..]).unwrap());
        writer.flush().unwrap();
    }

    fn provide(&self, inputs: &Tree) -> io::Result<Checkout> {
        self.spares.check_out(inputs, &[], &self.store, &self.dir.path().join(nonce()), &|| Ok(()))
    }

    /// Checks that a run gets exactly its inputs, calls `work`, and returns the outputs.
    fn run(&self, inputs: &str, work: impl FnOnce(&Path)) -> RunOutputs {
        let mut checkout = self.provide(&tree(inputs)).unwrap();
        let mut scan = crate::scan::InputScan::default();
        scan.add(TreePath::default(), &checkout.dir(), Path::new("."), &Default::default()).unwrap();
        assert_eq!(describe(&scan.tree), describe(&tree(inputs)));
        work(&checkout.dir());
        let outputs = checkout.outputs(100).unwrap();
        self.spares.recycle(checkout, u64::MAX);
        outputs
    }
}

/// Formats the symlinks and one-letter files of a tree, without modes and times.
fn describe(tree: &Tree) -> String {
    let letter = |content| (b' '..=b'z').find(|letter| Object::of(&[*letter]) == content).map_or('?', char::from);
    let word = |(name, node): (&TreePath, &TreeNode)| match node {
        TreeNode::Directory => None,
        TreeNode::File(file) => Some(format!("{name}={}", letter(file.content))),
        TreeNode::Link(text) => Some(format!("{name}>{}", String::from_utf8_lossy(text))),
    };
    Vec::from_iter(tree.iter().filter_map(word)).join(" ")
}

const INPUTS: &str = "a=1 b=2 link>a sub/c=1";

#[test]
fn every_change_of_a_run_is_an_output_and_none_reaches_the_next_run() {
    let fixture = CheckoutFixture::new();
    let outputs = |work: &dyn Fn(&Path)| describe(&fixture.run(INPUTS, work).tree);
    assert_eq!(outputs(&|_| {}), "");
    assert_eq!(outputs(&|dir| fs::rename(dir.join("b"), dir.join("a")).unwrap()), "a=2");
    let edit_unseen = |dir: &Path| {
        let time = dir.join("a").metadata().unwrap().modified().unwrap();
        fs::write(dir.join("a"), "x").unwrap();
        File::open(dir.join("a")).unwrap().set_modified(time).unwrap();
    };
    assert_eq!(outputs(&edit_unseen), "a=x");
    assert_eq!(outputs(&|dir| fs::set_permissions(dir.join("b"), PermissionsExt::from_mode(0o755)).unwrap()), "b=2");
    assert_eq!(outputs(&|dir| fs::hard_link(dir.join("b"), dir.join("sub/new")).unwrap()), "sub/new=2");
    assert_eq!(outputs(&|dir| fs::remove_dir_all(dir.join("sub")).unwrap()), "");
    assert_eq!(outputs(&|_| {}), "");
}

#[test]
fn a_directory_that_has_become_a_link_is_not_followed() {
    let fixture = CheckoutFixture::new();
    let foreign = tempfile::tempdir().unwrap();
    fs::write(foreign.path().join("precious"), "").unwrap();
    for name in ["sub", ""] {
        let outputs = fixture.run(INPUTS, |dir| {
            let path: PathBuf = dir.join(name).components().collect();
            fs::remove_dir_all(&path).unwrap();
            symlink(foreign.path(), path).unwrap();
        });
        assert!(outputs.tree.is_empty());
    }
    fixture.run(INPUTS, |_| {});
    assert!(foreign.path().join("precious").exists());
}

#[test]
fn links_among_the_outputs_stay_if_they_lead_to_another_output() {
    let outputs = CheckoutFixture::new().run(INPUTS, |dir| {
        fs::write(dir.join("new"), "n").unwrap();
        fs::write(dir.join("sub/large"), [0; 101]).unwrap();
        for (link, target) in [("to-new", "new"), ("to-input", "b"), ("lost", "absent"), ("out", "/etc/passwd")] {
            symlink(target, dir.join(link)).unwrap();
        }
    });
    assert_eq!(describe(&outputs.tree), "new=n to-input=2 to-new>new");
    assert_eq!(outputs.left_behind, ["out", "sub/large", "lost"]);
}

#[test]
fn after_an_edit_only_the_edited_input_is_copied_again() {
    let fixture = CheckoutFixture::new();
    let changed_at = |inputs| {
        let mut time = None;
        fixture.run(inputs, |dir| time = dir.join("data/x").metadata().map(|it| (it.ino(), it.ctime_nsec())).ok());
        time.unwrap()
    };
    assert_eq!(changed_at("data/x=1 old=1 run=1"), changed_at("data/x=1 run=2"));
    assert_eq!(fs::read_dir(fixture.dir.path()).unwrap().count(), 1);
    fixture.spares.trim(0);
    assert_eq!(fs::read_dir(fixture.dir.path()).unwrap().count(), 0);
}

#[test]
fn inputs_keep_their_times_and_modes() {
    let mut inputs = Tree::default();
    let file = FileEntry { content: Object::of(b"1"), mode: 0o750, modified: Some(1_000_000_000_123_456_789) };
    inputs.insert(name("run"), TreeNode::File(file)).unwrap();
    let fixture = CheckoutFixture::new();
    let checkout = fixture.provide(&inputs).unwrap();
    assert_eq!(FileEntry::from_stamp(file.content, FileStamp::at(checkout.dir().join("run")).unwrap()), file);
}

#[test]
fn a_damaged_object_never_reaches_a_run_and_is_fetched_again() {
    let fixture = CheckoutFixture::new();
    fixture.disk.files.lock().unwrap().values_mut().for_each(|pack| pack[0] = b'x');
    assert_eq!(fixture.provide(&tree(INPUTS)).err().unwrap().kind(), ErrorKind::InvalidData);
    fixture.fill();
    fixture.run(INPUTS, |_| {});
}

#[test]
fn an_outputs_parent_is_not_an_output_and_exists_only_for_runs_that_need_it() {
    let fixture = CheckoutFixture::new();
    let inputs = tree("a=1");
    for written in ["", "out/deep/1", "out/deep/2"] {
        let root = fixture.dir.path().join(nonce());
        let mut checkout =
            fixture.spares.check_out(&inputs, &[name("out/deep/x")], &fixture.store, &root, &|| Ok(())).unwrap();
        assert_eq!(fs::read_dir(checkout.dir().join("out/deep")).unwrap().count(), 0);
        if !written.is_empty() {
            fs::write(checkout.dir().join(written), "x").unwrap();
        }
        assert_eq!(checkout.outputs(100).unwrap().tree.len(), if written.is_empty() { 0 } else { 3 });
        fixture.spares.recycle(checkout, u64::MAX);
    }
    assert!(!fixture.provide(&inputs).unwrap().dir().join("out").exists());
}
