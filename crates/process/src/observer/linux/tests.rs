use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_primitives::observation::{Observation, Version, escape_path, names_digest};

use super::recorder::{Access, Recorder};
use crate::observer::ObserverSpec;

/// No thread has this id.
const THREAD: i32 = 0;

/// A job's directory `job`, with `a.txt` and `data/b.txt`, beside the directory `raw`.
struct Scene {
    top: PathBuf,
    recorder: Recorder,
    _dir: tempfile::TempDir,
}

impl Scene {
    fn new(guards_since: Option<SystemTime>, readable: Option<Vec<PathBuf>>) -> Scene {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        for name in ["job/a.txt", "job/data/b.txt", "raw/secret.csv"] {
            fs::create_dir_all(top.join(name).parent().unwrap()).unwrap();
            fs::write(top.join(name), name).unwrap();
        }
        let spec = ObserverSpec { root: Some(top.join("job")), guards_since, ..ObserverSpec::default() };
        Scene { recorder: Recorder::new(spec, None, readable), top, _dir: dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.join("job").join(name)
    }

    fn call(&mut self, name: &str, access: Access) {
        self.recorder.record(THREAD, &self.path(name), access, access != Access::Remove);
    }

    fn write(&mut self, name: &str) {
        self.call(name, Access::Replace);
        fs::write(self.path(name), "written by the job").unwrap();
    }

    fn rename(&mut self, old: &str, new: &str) {
        self.recorder.record_move(THREAD, &self.path(old), &self.path(new), Access::Replace);
        fs::rename(self.path(old), self.path(new)).unwrap();
    }

    fn list(&mut self, name: &str) {
        self.recorder.record_listing(THREAD, &self.path(name).canonicalize().unwrap());
    }

    fn report(&mut self) -> Observation {
        self.recorder.take(None).observation
    }

    fn inputs(&mut self) -> Vec<String> {
        self.report().inside.into_iter().filter(|(_, used)| used.is_input()).map(|(path, _)| path).collect()
    }
}

#[test]
fn a_link_and_its_target_are_used_and_a_parent_is_that_of_the_target() {
    let mut scene = Scene::new(None, None);
    symlink("../raw", scene.path("link")).unwrap();
    scene.call("link/../job/data/./b.txt", Access::Read);
    scene.call("link/none/c.csv", Access::Test);
    scene.call("/usr/lib/../../etc/passwd", Access::Read);
    let report = scene.report();
    assert_eq!(Vec::from_iter(report.inside.keys()), ["data/b.txt", "link"]);
    assert_eq!(report.inside["link"].before, Version::Link("../raw".into()));
    assert_eq!(Vec::from_iter(report.outside.keys()), [&escape_path(&scene.top.join("raw/none/c.csv"))]);
    assert!(report.outside.values().all(|used| used.is_missed()));
}

#[test]
fn reading_an_own_file_is_no_use_unless_replacing_it_has_failed() {
    let mut scene = Scene::new(None, None);
    scene.write("a.txt");
    scene.call("data/b.txt", Access::Replace);
    ["a.txt", "data/b.txt"].iter().for_each(|name| scene.call(name, Access::Read));
    assert_eq!(scene.inputs(), ["data/b.txt"]);
}

#[test]
fn a_temporary_file_is_left_out_and_a_listing_is_that_before_the_jobs_changes() {
    let mut scene = Scene::new(None, None);
    scene.call("scratch", Access::Create);
    fs::create_dir(scene.path("scratch")).unwrap();
    scene.write("scratch/temporary");
    scene.rename("scratch/temporary", "new");
    scene.list("scratch");
    scene.call("scratch", Access::Remove);
    fs::remove_dir(scene.path("scratch")).unwrap();
    scene.call("a.txt", Access::Remove);
    fs::remove_file(scene.path("a.txt")).unwrap();
    scene.list("");
    let report = scene.report();
    assert_eq!(Vec::from_iter(report.inside.keys()), ["", "a.txt", "new"]);
    assert_eq!(report.inside[""].names, Some(names_digest(["a.txt", "data"])));
    assert_eq!(report.inside["a.txt"].after, Some(Version::Missing));
}

#[test]
fn moving_a_directory_uses_all_that_is_in_it() {
    let mut scene = Scene::new(None, None);
    scene.rename("data", "moved");
    scene.call("moved/b.txt", Access::Read);
    assert_eq!(scene.inputs(), ["data", "data/b.txt"]);
}

#[test]
fn a_file_that_cannot_be_created_misses_its_directory() {
    let mut scene = Scene::new(None, None);
    scene.call("results/out.csv", Access::Replace);
    assert!(scene.report().inside["results"].is_missed());
}

#[test]
fn only_pythons_own_steps_make_a_listing_one_for_an_import() {
    let is_import = |next: &[(&str, Access)]| {
        let mut scene = Scene::new(None, None);
        [Access::Test, Access::Enter].iter().for_each(|access| scene.call("data", *access));
        (0..2).for_each(|_| scene.list("data"));
        next.iter().for_each(|(name, access)| scene.call(name, *access));
        let used = &scene.report().inside["data"];
        assert_ne!(used.names.is_some(), used.modules.is_some());
        used.modules.is_some()
    };
    assert!(is_import(&[("/usr/lib/python3.14", Access::Test)]));
    assert!(is_import(&[("data/m.py", Access::Test), ("data/__pycache__/m.cpython-314.pyc", Access::Read)]));
    assert!(is_import(&[("data/p/__init__.abi3.so", Access::Test)]));
    assert!(!is_import(&[]));
    assert!(!is_import(&[("data/m.py", Access::Test), ("data/m.py", Access::Read)]));
    assert!(!is_import(&[("", Access::Test), ("/usr/lib/python3.14", Access::Test)]));
}

#[test]
fn installed_packages_count_as_one_listing() {
    let mut scene = Scene::new(None, None);
    let packages = scene.top.join("venv/lib/python3.14/site-packages");
    fs::create_dir_all(packages.join("six-1.17.dist-info")).unwrap();
    for name in ["six.py", "numpy/../numpy.libs/libblas.so", "../os.py"] {
        scene.recorder.record(THREAD, &packages.join(name), Access::Read, true);
    }
    let outside = Vec::from_iter(scene.report().outside.into_iter().map(|(path, used)| (path, used.names)));
    assert_eq!(outside, [(escape_path(&packages), Some(names_digest(["six-1.17.dist-info"])))]);
}

#[test]
fn the_guard_refuses_only_edits_of_files_that_have_changed_since_its_time() {
    let refuses = |since, calls: fn(&mut Scene)| {
        let mut scene = Scene::new(Some(since), None);
        calls(&mut scene);
        scene.recorder.has_refused()
    };
    let append = |scene: &mut Scene| scene.call("a.txt", Access::Append { creates: true, reads: false });
    let earlier = SystemTime::now() - Duration::from_secs(60);
    assert!(refuses(earlier, append));
    assert!(!refuses(SystemTime::now() + Duration::from_secs(60), append));
    assert!(refuses(earlier, |scene| {
        scene.call("a.txt", Access::Read);
        scene.write("temporary");
        scene.rename("temporary", "a.txt");
    }));
    assert!(!refuses(earlier, |scene| {
        scene.write("a.txt");
        scene.call("a.txt", Access::Append { creates: true, reads: false });
    }));
}

#[test]
fn a_sandboxed_tree_learns_no_name_that_it_may_not_list() {
    let mut scene = Scene::new(None, Some(Vec::new()));
    scene.recorder.record_move(THREAD, &scene.top.join("raw"), Path::new("/nowhere"), Access::Replace);
    scene.list("../raw");
    let report = scene.report();
    assert!(report.outside.keys().all(|path| !path.contains("secret")), "{report:?}");
    assert_ne!(report.outside[&escape_path(&scene.top.join("raw"))].names, Some(names_digest(["secret.csv"])));
}
