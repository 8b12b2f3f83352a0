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
        self.spares.check_out(&inputs.clone().into(), &[], &self.store, &self.dir.path().join(nonce()), &|| Ok(()))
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
        TreeNode::Directory(_) => None,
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
        let mut checkout = fixture
            .spares
            .check_out(&inputs.clone().into(), &[name("out/deep/x")], &fixture.store, &root, &|| Ok(()))
            .unwrap();
        assert_eq!(fs::read_dir(checkout.dir().join("out/deep")).unwrap().count(), 0);
        if !written.is_empty() {
            fs::write(checkout.dir().join(written), "x").unwrap();
        }
        assert_eq!(checkout.outputs(100).unwrap().tree.len(), if written.is_empty() { 0 } else { 3 });
        fixture.spares.recycle(checkout, u64::MAX);
    }
    assert!(!fixture.provide(&inputs).unwrap().dir().join("out").exists());
}

#[cfg(target_os = "linux")]
mod watched {
    use std::os::unix::fs::FileExt;
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;

    /// [`INPUTS`], and enough other files for the directory to be watched.
    fn large_tree() -> Tree {
        tree(&format!("{INPUTS} other/c=2 {}", String::from_iter((0..70).map(|n| format!("many/{n}=1 ")))))
    }

    impl CheckoutFixture {
        /// Checks that a run gets exactly its inputs, calls `work`, and returns the changes and the suspects.
        fn changes(&self, inputs: &InputTree, work: impl FnOnce(&Path)) -> (String, Vec<String>) {
            let root = self.dir.path().join(nonce());
            let mut checkout = self.spares.check_out(inputs, &[], &self.store, &root, &|| Ok(())).unwrap();
            let mut scan = crate::scan::InputScan::default();
            scan.add(TreePath::default(), &checkout.dir(), Path::new("."), &Default::default()).unwrap();
            assert_eq!(scan.tree.digest(), inputs.merged().digest());
            work(&checkout.dir());
            let suspects = checkout.suspects(false);
            let suspects = checkout.topmost(&suspects).iter().map(|name| name.to_string()).collect();
            let summary = |checkout: &mut Checkout| {
                let RunOutputs { tree, deleted, directory_with_mode, .. } = checkout.changes(100).unwrap();
                format!("{} {deleted:?} {directory_with_mode:?}", describe(&tree))
            };
            let changes = summary(&mut checkout);
            let watch = checkout.watch.take();
            assert_eq!(changes, summary(&mut checkout), "a full scan finds other changes");
            checkout.watch = watch;
            self.spares.recycle(checkout, u64::MAX);
            (changes, suspects)
        }
    }

    fn shell(dir: &Path, line: &str) {
        Command::new("sh").args(["-c", line]).current_dir(dir).output().unwrap();
    }

    #[test]
    fn only_what_a_run_has_written_is_examined() {
        let fixture = CheckoutFixture::new();
        let shared = InputTree::from(large_tree());
        for own in ["", "many/own=1", "new/own=2", ""] {
            let inputs = shared.with(&tree(own));
            let (changes, suspects) = fixture.changes(&inputs, |dir| shell(dir, "cat many/* >/dev/null; printf x >b"));
            assert_eq!(changes, "b=x [] None");
            assert_suspected(&suspects, "b");
        }
    }

    /// Allows for a few more suspects: a process that another test spawns briefly inherits the inputs being written.
    fn assert_suspected(suspects: &[String], name: &str) {
        assert!(suspects.iter().any(|it| it == name) && suspects.len() < 35, "{suspects:?}");
    }

    #[test]
    fn a_replaced_input_is_told_from_one_that_was_written_into() {
        let fixture = CheckoutFixture::new();
        let inputs = InputTree::from(tree("a=1 b=1 c=1 e=1 d/kept=1 d/old=1 other/f=1"));
        // Nothing comes between the checkout and the changes, so a new file may get the same inode and clock tick.
        for _ in 0..20 {
            let root = fixture.dir.path().join(nonce());
            let mut checkout = fixture.spares.check_out(&inputs, &[], &fixture.store, &root, &|| Ok(())).unwrap();
            checkout.detect_replacements().unwrap();
            let dir = checkout.dir();
            fs::remove_file(dir.join("other/f")).unwrap();
            fs::write(dir.join("other/f"), "x").unwrap();
            shell(&dir, "printf x >>a; sed -i s/1/x/ b; chmod 700 c; mv d/kept .; rm -r d; mkdir d; mv kept d");
            let outputs = checkout.changes(100).unwrap();
            let Some(found) = outputs.replacements else { return assert!(dir.metadata().unwrap().created().is_err()) };
            let lists = format!("{:?} {:?} {:?}", found.directories, found.files, found.written_into);
            assert_eq!(lists, r#"["d"] ["b", "other/f"] ["a", "c"]"#);
            assert!(outputs.tree.file("d/kept").is_some());
            fixture.spares.recycle(checkout, u64::MAX);
        }
    }

    #[test]
    fn a_directory_may_be_moved_away_and_back_but_not_replaced() {
        let fixture = CheckoutFixture::new();
        let inputs = InputTree::from(large_tree());
        let run = |line| fixture.changes(&inputs, |dir| shell(dir, line));
        assert_suspected(&run("cd ..; mv files old; printf x >old/b; mv old files").1, "b");
        let (changes, _) = run("cd ..; mv files ../old; cp -a ../old files; printf y >files/b");
        assert_eq!(changes, "b=y [] None");
    }

    #[test]
    fn a_write_through_a_hard_link_elsewhere_is_found_even_after_the_run() {
        let fixture = CheckoutFixture::new();
        let inputs = InputTree::from(large_tree());
        let outside = fixture.dir.path().join("outside");
        let edit = |dir: &Path| shell(dir, "ln a ../../outside; printf x >../../outside; rm ../../outside");
        assert_eq!(fixture.changes(&inputs, edit).0, "a=x [] None");
        fixture.changes(&inputs, |dir| fs::hard_link(dir.join("b"), &outside).unwrap());
        fs::write(outside, "y").unwrap();
        assert_eq!(fixture.changes(&inputs, |_| {}).0, " [] None");
    }

    /// Writes through a memory map have no events, so it is the open file that must raise the suspicion.
    #[test]
    fn a_file_is_a_suspect_while_a_leftover_process_has_it_open() {
        let fixture = CheckoutFixture::new();
        let inputs = InputTree::from(large_tree());
        let open = |dir: &Path| File::options().read(true).write(true).open(dir.join("a")).unwrap();
        assert_suspected(&fixture.changes(&inputs, |dir| drop(open(dir))).1, "a");
        let mut left = None;
        let (_, suspects) = fixture.changes(&inputs, |dir| {
            fixture.spares.monitor.while_stalled(|_| {
                left = Some(open(dir));
                File::open(dir.join("a")).unwrap();
            });
        });
        assert_suspected(&suspects, "a");
        left.unwrap().write_at(b"x", 0).unwrap();
        assert_eq!(fixture.changes(&inputs, |_| {}).0, " [] None");
    }

    #[test]
    fn after_an_overflow_the_directory_is_scanned_until_a_new_one_pays_off() {
        let fixture = CheckoutFixture::new();
        let inputs = InputTree::from(large_tree());
        let flood = |dir: &Path| {
            fixture.spares.monitor.while_stalled(|capacity| {
                (0..capacity).step_by(2).for_each(|_| drop(File::open(dir.join("a"))));
                fs::write(dir.join("b"), "x").unwrap();
            });
        };
        assert_eq!(fixture.changes(&inputs, flood), ("b=x [] None".to_owned(), vec![String::new()]));
        let scans = (0..20).take_while(|_| fixture.changes(&inputs, |_| {}).1 == [""]).count();
        assert!((1..20).contains(&scans), "{scans}");
    }

    const EDITS: [&str; 18] = [
        "printf x >a",
        "printf y >>sub/c",
        "rm b",
        "rm -r sub",
        "rm -r sub; mkdir sub",
        "mv sub moved",
        "mv sub t; mv other sub; mv t other",
        "mv sub t; printf z >t/c; mv t sub",
        "rm -r sub; ln -s other sub",
        "rm a; mkdir a; printf n >a/n",
        "ln b t; printf h >t; rm t",
        "ln -sf b link",
        "chmod 700 other",
        "chmod +x many/7",
        "touch .",
        "touch -d 2001-01-01 other/c",
        "mkdir -p other/deep/er; printf d >other/deep/er/d",
        "cd ..; mv files old; cp -a old files; rm -r old",
    ];

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(16) })]
        #[test]
        fn events_lead_to_the_same_changes_as_a_scan_and_none_reaches_the_next_run(
            runs in prop::collection::vec((0..5_usize, prop::collection::vec(0..EDITS.len(), 0..4)), 6),
        ) {
            let fixture = CheckoutFixture::new();
            let shared = InputTree::from(large_tree());
            let mut different = large_tree();
            different.remove(&name("sub"));
            different.merge_missing(&tree("sub>other"));
            let own = ["", "", "sub/own=1 moved/c=2", "moved=1"].map(|own| shared.with(&tree(own)));
            let all = Vec::from_iter(own.into_iter().chain([different.into()]));
            for (inputs, edits) in runs {
                fixture.changes(&all[inputs], |dir| edits.iter().for_each(|edit| shell(dir, EDITS[*edit])));
            }
        }
    }
}
