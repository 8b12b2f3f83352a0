use std::fs;
use std::path::{Path, PathBuf};

use mutirao_os::observed::{content_checksum, identify_directories, version_at};
use mutirao_wire::observation::Observation;
use serde_json::{Value, json};

use super::*;

/// A user whose home has the project `study`, below the system's temporary directory.
struct User {
    _dir: tempfile::TempDir,
    home: PathBuf,
    disk: UserDisk,
}

impl User {
    fn with(files: &str) -> User {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().canonicalize().unwrap().join("ana");
        for file in files.split(' ').chain(["study/fit.py"]).map(|name| home.join(name)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "1\n").unwrap();
        }
        let disk = UserDisk { home: Some(home.clone()), ..UserDisk::new(&home.join("study"), true) };
        User { _dir: dir, home, disk }
    }

    /// A report in which `~` is the user's home.
    fn report(&self, report: &Value) -> Observation {
        serde_json::from_str(&report.to_string().replace('~', self.home.to_str().unwrap())).unwrap()
    }

    fn needs(&self, report: &Observation, has_failed: bool) -> String {
        let name = |path: &Path| path.strip_prefix(&self.home).unwrap_or(path).display().to_string();
        let needs = self.disk.judge(report, has_failed);
        Vec::from_iter(needs.iter().map(|need| format!("{:?} {}", need.kind, name(&need.path)))).join(", ")
    }

    fn needs_of(&self, path: &str, used: &Value, has_failed: bool) -> String {
        self.needs(&self.report(&json!({"outside": {path: used}})), has_failed)
    }
}

#[test]
fn a_miss_matters_if_the_user_has_the_path_and_its_kind_does() {
    let model = ".cache/huggingface/hub/models--a";
    let user = User::with(&format!("raw/a.csv .config/fit/rc bin/tool .netrc .fonts/a .gitconfig {model}/refs/main"));
    for (path, after_success, after_failure) in [
        ("~/raw/a.csv", "Input raw", None),
        ("~/raw/b.csv", "", None),
        ("~/.config/fit/rc", "Input .config/fit", None),
        ("~/.config", "", None),
        ("~/bin/tool", "Input bin/tool", None),
        ("~/.gitconfig", "Input .gitconfig", None),
        ("~/.fonts/a", "", None),
        ("~/.netrc", "", Some("Credential .netrc")),
        (&format!("~/{model}/refs/main"), "", Some(&*format!("Input {model}"))),
    ] {
        let found = [false, true].map(|has_failed| user.needs_of(path, &json!({"read": true}), has_failed));
        assert_eq!(found, [after_success, after_failure.unwrap_or(after_success)], "{path}");
    }
    assert_eq!(user.needs_of("~/raw", &json!({"before": "directory", "names": 0}), false), "Input raw");
    assert_eq!(user.needs_of("~/raw", &json!({"before": "directory", "modules": 0}), false), "");
    assert_eq!(
        user.needs_of("~/raw/a.csv", &json!({"before": {"stamp": [9, 0, 0]}, "read": true}), false),
        "Input raw"
    );
    assert_eq!(user.needs_of("~/raw", &json!({"tested": true, "destination": true}), true), "Output raw");
}

#[test]
fn a_file_of_the_worker_must_have_the_users_content_or_else_its_time() {
    let user = User::with("raw/a.csv .config/fit/rc share/a.csv .tool/bin/tool .tool/version");
    for (name, need) in [
        ("raw/a.csv", "Input raw"),
        (".config/fit/rc", "Input .config/fit"),
        ("share/a.csv", "Input share"),
        (".tool/version", ""),
    ] {
        let path = user.home.join(name);
        let version = version_at(&path);
        let checksum = content_checksum(&path, &version).unwrap();
        let other_time = json!({"stamp": [2, 5, 5]});
        for (before, checksum, expected) in [
            (&other_time, Some(checksum), ""),
            (&json!(version), Some(checksum ^ 1), need),
            (&json!(version), None, ""),
            (&other_time, None, need),
        ] {
            let used = json!({"before": before, "read": true, "checksum": checksum});
            assert_eq!(user.needs_of(&format!("~/{name}"), &used, false), expected, "{name}: {used}");
        }
    }
}

#[test]
fn a_missed_file_of_variables_matters_but_is_not_offered() {
    let user = User::with(".Renviron");
    assert_eq!(user.needs_of("~/.Renviron", &json!({"read": true}), false), "Withheld .Renviron");
}

#[test]
fn a_write_matters_unless_it_is_temporary_or_a_cache() {
    let user = User::with("raw/a.csv");
    let written = json!({"written": true, "after": {"stamp": [1, 0, 0]}});
    assert_eq!(user.needs_of("~/results/a", &written, false), "Output results");
    assert_eq!(user.needs_of("~/a.png", &written, false), "Output a.png");
    for path in ["/tmp/nobody-has-this/a", "/tmp/a.log", "~/.cache/a", "~/.python_history", "~/.keras/keras.json"] {
        assert_eq!(user.needs_of(path, &written, false), "", "{path}");
    }
    assert_eq!(user.needs_of("~/.config/fit", &json!({"written": true, "after": "directory"}), false), "");
}

#[test]
fn the_workers_home_and_the_jobs_parent_stand_for_the_users() {
    let mut user = User::with("raw/a.csv .config/fit/rc");
    let report = user.report(&json!({
        "outside": {"/w/7/raw": {"tested": true}, "/h/.config/fit/rc": {"read": true}},
        "surroundings": {"root": "/w/7/files", "home": "/h"},
    }));
    assert_eq!(user.needs(&report, false), "Input .config/fit, Input raw");
    user.disk.discards.push(user.home.join(".config"));
    assert_eq!(user.needs(&report, false), "Input raw");
}

#[test]
fn the_absolute_path_of_a_file_that_was_sent_must_be_named_as_such() {
    let user = User::with("raw/a.csv");
    let report = json!({"outside": {"~/study/fit.py": {"tested": true}}, "surroundings": {"root": "/w/7/files"}});
    let [need] = &user.disk.judge(&user.report(&report), false)[..] else { panic!() };
    assert_eq!(need.remedy().unwrap().0.typed(&user.disk.root), user.home.join("study/fit.py"));
}

#[test]
fn a_worker_on_the_users_disk_has_missed_and_stranded_nothing() {
    let user = User::with("raw/later.csv log");
    let written = json!({"appended": true, "after": {"stamp": [1, 0, 0]}});
    let mut report = user.report(&json!({"outside": {"~/raw/later.csv": {"read": true}, "~/log": written}}));
    assert_eq!(user.needs(&report, false), "Input raw, Output log");
    identify_directories(&mut report);
    assert_eq!(user.needs(&report, false), "");
}

#[test]
fn a_file_that_was_not_sent_matters_unless_the_job_writes_it() {
    let mut user = User::with("study/data/a.csv study/out.txt");
    let report =
        user.report(&json!({"inside": {"data/a.csv": {"read": true}, "out.txt": {"tested": true, "written": true}}}));
    assert_eq!(user.needs(&report, false), "");
    fs::write(user.home.join("study/.mutiraoignore"), "data\n").unwrap();
    assert_eq!(user.needs(&report, false), "Input study/data/a.csv");
    user.disk.is_project = false;
    assert_eq!(user.needs(&report, false), "Input study/data");
}

#[test]
fn neither_a_credential_nor_the_whole_home_is_offered_however_a_report_spells_it() {
    let user = User::with(".ssh/key raw/a.csv keys/lab.p12");
    std::os::unix::fs::symlink(user.home.join(".ssh"), user.home.join("link")).unwrap();
    std::os::unix::fs::symlink(&user.home, user.home.join("top")).unwrap();
    let used = json!({"read": true, "names": 0});
    for path in
        ["~/.ssh", "~/raw/../.ssh/key", "/proc/self/root~/.ssh/key", "~/link/key", "~/keys/lab.p12", "~", "~/top", "/"]
    {
        assert!(!user.needs_of(path, &used, true).contains("Input"), "{path}");
    }
    let inside = json!({"inside": {"../raw/a.csv": used, "~/raw/a.csv": used}});
    assert_eq!(user.needs(&user.report(&inside), true), "");
}

#[test]
fn on_a_mount_without_stable_ids_the_files_tell_a_copy_from_the_users_directory() {
    let user = User::with("study/out.txt");
    let mount = json!({"boot": 1, "device": 1, "inode": 1, "origin": 1, "mount": "opaque"});
    let needs = |name: &str, used: Value| {
        let report =
            json!({"outside": {format!("~/study/{name}"): used}, "surroundings": {"directories": {"~/study": mount}}});
        user.needs(&user.report(&report), false)
    };
    let script = user.home.join("study/fit.py");
    let read = |checksum| json!({"before": {"stamp": [2, 0, 0]}, "read": true, "checksum": checksum});
    assert_eq!(needs("fit.py", read(content_checksum(&script, &version_at(&script)))), "");
    assert_eq!(needs("fit.py", read(Some(7))), "Input study/fit.py");
    let now = mutirao_os::FileStamp::at(user.home.join("study/out.txt")).unwrap().modified_nanoseconds();
    let written = |time: i64| json!({"written": true, "after": {"stamp": [1, time, 0]}});
    assert_eq!(needs("out.txt", written(now / 1_000_000_000 * 1_000_000_000)), "");
    assert_eq!(needs("out.txt", written(now + 2_000_000_000)), "Output study/out.txt");
    assert_eq!(needs("new.txt", written(now)), "Output study/new.txt");
}
