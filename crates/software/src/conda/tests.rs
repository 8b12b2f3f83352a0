use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::solved_list::Package;
use super::*;

fn read(dir: &Path, text: impl AsRef<[u8]>) -> io::Result<EnvironmentFile> {
    fs::write(dir.join("env.yml"), text).unwrap();
    EnvironmentFile::read(&dir.join("env.yml"), None)
}

fn package(name: &str, depends: &[&str]) -> Package {
    serde_json::from_value(json!({"name": name, "depends": depends})).unwrap()
}

#[test]
fn an_export_from_powershell_reaches_the_solver_without_its_name_and_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let text =
        "name: base\nchannels: [c]\ndependencies:\n- a=1\n- pip:\n  - b==2\nvariables:\n  V: 1.10\nprefix: C:\\x\n";
    let wide = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let found = read(dir.path(), Vec::from_iter(wide.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    assert_eq!(found.for_solver([]), r#"{"channels":["c"],"dependencies":["a=1","pip"]}"#);
    assert_eq!(found.variables["V"], "1.10");
    assert_eq!(found.key, read(dir.path(), text).unwrap().key);
    let listed = read(dir.path(), "# platform: linux-64\na=1\nb=2=pypi_0\n").unwrap();
    assert_eq!((listed.specs, listed.pip.wanted), (found.specs, found.pip.wanted));
    for wrong in ["", "name: x", "dependencies: [{pips: [a]}]", "dependencies: [{pip: [-r missing]}]"] {
        assert!(read(dir.path(), wrong).is_err(), "{wrong}");
    }
}

#[test]
fn requirements_and_sources_count_as_changes_and_results_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let after_writing = |name: &str, text: &str| {
        fs::write(dir.path().join(name), text).unwrap();
        let found = read(dir.path(), "dependencies:\n- pip:\n  - -r more.txt").unwrap();
        (found.key, found.pip.sources(&BTreeSet::from(["table.csv".to_owned()])))
    };
    let mut before = after_writing("more.txt", "-e .[fast]");
    assert_eq!(after_writing("results.csv", "1"), before);
    for (name, text) in [("lib.py", "1"), ("lib.py", "2"), ("table.csv", "1"), ("more.txt", "-e .\nsix")] {
        let now = after_writing(name, text);
        assert_ne!(now, before, "{name}");
        before = now;
    }
}

#[test]
fn a_download_gets_only_the_login_of_its_own_channel() {
    let channels = "channels: [https://h/t/one/a, 'https://h/t/two/ab/', https://me:three@h]";
    for (url, secret) in
        [("https://h/t/*****/ab/p", "two"), ("https://me:*****@h/p", "three"), ("https://me:*****@h2/p", "*****")]
    {
        assert_eq!(mamba::with_login(url.to_owned(), channels), url.replace("*****", secret));
    }
}

#[test]
fn packages_are_sorted_after_their_dependencies() {
    let packages = vec![package("a", &["python >=3"]), package("pip", &["python"]), package("python", &["pip"])];
    assert_eq!(
        Vec::from_iter(solved_list::in_install_order(packages).into_iter().map(|package| package.name)),
        ["python", "a", "pip"]
    );
}

#[test]
#[cfg(target_os = "linux")]
fn the_needed_c_library_is_the_newest_that_a_package_or_a_wheel_asks_for() {
    for (spec, tags, expected) in [
        ("__glibc <2.40", "any", "glibc-2-17"),
        ("__glibc >=2.28,<3.0.a0", "manylinux_2_24_x86_64", "glibc-2-28"),
        ("b", "manylinux_2_27_x86_64.manylinux_2_28_x86_64", "glibc-2-27"),
        ("b", "linux_x86_64", "glibc-2-36"),
    ] {
        let wheels = [format!("wheels/w-1-py3-none-{tags}.whl")];
        assert_eq!(solved_list::needs(&[package("a", &[spec])], &wheels, Some(36))[1], expected);
    }
}

#[test]
fn the_cache_keeps_what_was_used_last_or_may_be_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let paths = [0, 1, 2].map(|days| {
        let path = dir.path().join(days.to_string());
        fs::File::create(&path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(days * 86_400)).unwrap();
        path
    });
    for (most, left) in [(2, [true, true, false]), (0, [true, false, false])] {
        crate::cache::trim(dir.path(), most).unwrap();
        assert_eq!(paths.each_ref().map(|path| path.exists()), left);
    }
}

#[test]
fn a_huge_or_deeply_nested_file_is_refused_before_it_is_parsed() {
    let dir = tempfile::tempdir().unwrap();
    let error = |text: String| read(dir.path(), text).unwrap_err().to_string();
    assert_eq!(error("a".repeat(17 << 20)), "the file is larger than 16 MiB");
    assert!(error(format!("dependencies: {}", "[".repeat(100_000))).contains("brackets"));
}

#[test]
#[cfg(unix)]
fn an_export_from_windows_is_named_as_the_likely_cause() {
    let dir = tempfile::tempdir().unwrap();
    let explained = |text| read(dir.path(), text).unwrap().explain(io::Error::other("no")).to_string();
    assert!(explained("dependencies: [vs2015_runtime=14.29=h1]").contains("exported on Windows"));
    assert_eq!(explained("dependencies: [vcftools]"), "no");
}

#[test]
fn nulls_and_masked_directories_in_answers_are_repaired() {
    assert!(mamba::parse::<Vec<Package>>(r#"[{"depends":null}]"#).unwrap()[0].depends.is_empty());
    for masked in ["/home/t/*****/.condarc", "/home/t/*****.lima/.condarc"] {
        assert_eq!(mamba::unmasked(masked, &["/a/t/b".into(), "/home/t/tom.lima".into()]), "/home/t/tom.lima/.condarc");
    }
}

#[test]
fn an_editable_wheel_follows_its_import_packages_and_keeps_what_was_built() {
    let dir = tempfile::tempdir().unwrap();
    let top = dir.path().canonicalize().unwrap();
    fs::create_dir_all(top.join("src/ns/lib")).unwrap();
    for name in ["lib/a.py", "lib/gone.py", "table.csv", ".key", "run.log", "../../results.csv", "../../.gitignore"] {
        fs::write(top.join("src/ns").join(name), "*.log").unwrap();
    }
    fs::write(top.join("src/ns/secrets.yaml"), "*.log").unwrap();
    let wheel = top.join("p-1-py3-none-any.whl");
    let mut packed = zip::ZipWriter::new(fs::File::create(&wheel).unwrap());
    for name in ["ns/lib/a.py", "ns/lib/gone.py", "ns/lib/fast.so", "ns/secrets.yaml"] {
        packed.start_file(name, zip::write::SimpleFileOptions::default()).unwrap();
        io::Write::write_all(&mut packed, b"*.log").unwrap();
    }
    packed.finish().unwrap();
    let sources = read(&top, "dependencies: [{pip: [-e .]}]").unwrap().pip.sources(&BTreeSet::new());
    let reporter = SoftwareReporter { line: |_| {}, step: |_| Box::new(|_| {}) };
    let mut project = editable::EditableProject::trace(&top, &wheel, &sources, reporter).unwrap();
    fs::remove_file(top.join("src/ns/lib/gone.py")).unwrap();
    project.repack(&top, &sources, reporter).unwrap();
    let wheel = zip::ZipArchive::new(fs::File::open(top.join("p-1-0.editable-py3-none-any.whl")).unwrap()).unwrap();
    let expected = ["ns/lib/fast.so", "ns/lib/a.py", "ns/table.csv"];
    assert!(wheel.len() == 3 && expected.iter().all(|name| wheel.index_for_name(name).is_some()));
    assert!(
        project.can_repack_for(&top.join("src/ns/lib/a.py"))
            && !project.can_repack_for(&top.join("src/ns/lib/fast.pyx"))
    );
    assert!(project.is_current(&sources));
    fs::write(top.join("src/ns/table.csv"), "2").unwrap();
    assert!(!project.is_current(&sources));
}
