use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use super::Withheld::*;
use super::*;

/// A directory with files such as `a/b`, or `a/b:600` with their mode, and links such as `a>target`.
fn directory(words: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for word in words.split_whitespace() {
        let (name, rest) = word.split_once([':', '>']).unwrap_or((word, "644"));
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        if word.contains('>') {
            symlink(rest, path).unwrap();
            continue;
        }
        if !path.exists() {
            fs::write(&path, "").unwrap();
        }
        fs::set_permissions(path, fs::Permissions::from_mode(u32::from_str_radix(rest, 8).unwrap())).unwrap();
    }
    dir
}

fn check(privacy: &Privacy, cases: &[(&str, Option<Withheld>)]) {
    for (names, expected) in cases {
        for name in names.split_whitespace() {
            assert_eq!(privacy.reasons(name.as_ref()).first(), expected.as_ref(), "{name}");
        }
    }
}

#[test]
fn only_an_ordinary_file_of_the_project_may_leave() {
    let ordinary = "a.txt keep.log deep/build tokenizer.json token.py token_ids.csv ca.pem id_rsa.pub.txt wanted.log";
    let credentials = ".env prod.env api_key.txt secrets.yaml secrets/db.txt gh-token.txt id_ed25519 identity";
    let ignored = "a.log build/a a/b/c.tmp local.ini";
    let names = [ordinary, credentials, ignored, "data/raw/b .cache/a db.ini:600 closed/a closed:700"].join(" ");
    let links = "alias>.env same>a.txt up>../shared.txt far>../../far via>build";
    let dir = directory(&format!(
        "{} repo/.git/info/exclude repo/shared.txt far/a",
        String::from_iter(names.split(' ').chain(links.split(' ')).map(|word| format!("repo/p/{word} ")))
    ));
    let write = |name: &str, text: &str| fs::write(dir.path().join("repo").join(name), text).unwrap();
    write(".gitignore", "[z-a]\n*.log\n!keep.log\nbuild/\np/a/**/*.tmp\n/p\n");
    write(".git/info/exclude", "local.ini");
    write("p/.mutiraoignore", "/data/raw\n!wanted.*\n!*.ini\n");
    write("p/identity", &format!("-----BEGIN OPENSSH PRIVATE KEY-----\n{}", "b3Bl".repeat(16)));
    write("p/token.py", "HEADER = '-----BEGIN PRIVATE KEY-----'");
    let base = dir.path().join("repo/p");
    let cases = [
        (ordinary, None),
        ("same up local.ini", None),
        (credentials, Some(Credential)),
        ("alias", Some(Credential)),
        ("db.ini closed/a", Some(Restricted)),
        ("far far/a ../../far/a", Some(Outside)),
        ("data/raw/b", Some(Excluded)),
        ("a.log build/a a/b/c.tmp via/a", Some(GitIgnored)),
        (".cache/a", Some(Hidden)),
    ];
    check(&Privacy::new(&base), &cases);

    write("p/.mutiraoignore", "!db.ini\n!secrets.yaml\n!far\n");
    check(&Privacy::new(&base), &[("db.ini secrets.yaml far/a", None), ("local.ini", Some(GitIgnored))]);
}

#[test]
fn a_file_is_restricted_only_in_comparison_with_others() {
    let dir = directory("all/a:600 all/b:600 some/a some/b some/c:640 few/a few/k/1:600 few/k/2:600");
    check(&Privacy::new(&dir.path().join("all")), &[("a b", None)]);
    check(&Privacy::new(&dir.path().join("some")), &[("a", None), ("c", Some(Restricted))]);
    let expected = (mode_of_new_files() & 0o044 != 0).then_some(Restricted);
    check(&Privacy::new(&dir.path().join("few")), &[("k/1 k/2", expected)]);
}

#[test]
fn a_package_keeps_its_generated_files_unless_they_are_private() {
    let sent = "_version.py fast.cpython-311.so .libs/libz.so.1 locale/pt/app.mo api_pb2.py";
    let withheld = "settings.py notes.txt own.so old.so out.so";
    let dir = directory(&format!("{sent} settings.py notes.txt own.so:600 old.so out.so>/bin/sh"));
    fs::write(dir.path().join(".gitignore"), "*").unwrap();
    fs::write(dir.path().join(IGNORE_FILE), "old.so").unwrap();
    let privacy = Privacy::new(dir.path());
    let all = sent.split(' ').chain(withheld.split(' '));
    let leaving = Vec::from_iter(all.filter(|name| privacy.reasons_in_package(name.as_ref()).is_empty()));
    assert_eq!(leaving.join(" "), sent);
}

/// The private files that `InputPrivacy` finds among these files of the input `input`, as their patterns.
fn private_in(base: &Path, input: &str, names: &str) -> Vec<(String, Withheld)> {
    let mut privacy = InputPrivacy::new(base, &base.join(input));
    let found = names.split_whitespace().filter_map(|name| privacy.judge(name.as_ref()));
    found.map(|file| (file.pattern, file.reason)).collect()
}

#[test]
fn in_a_named_directory_only_private_files_stay() {
    let ordinary = ".gitignore .hidden/a ignored.csv a b c d e f g .git/refs/heads/fix-token .mypy_cache/secrets.meta.json \
        .ruff_cache/a .pytest_cache/v/a .cache/a build/CACHEDIR.TAG build/a";
    let modes = ".ruff_cache/a:600 .pytest_cache:700 .cache/a:600 build/a:600 db[1].ini:600 closed/a:600 closed:700";
    let words = format!("{ordinary} {modes} .env .cache/hub/token far>../far login>../.ssh/config");
    let dir =
        directory(&(String::from_iter(words.split_whitespace().map(|it| format!("p/{it} "))) + "far/a .ssh/config"));
    let base = dir.path().join("p");
    fs::write(base.join(".gitignore"), "*.csv").unwrap();
    assert_eq!(private_in(&base, ".", &format!("{ordinary} far/a")), []);

    let private = ".env .cache/hub/token login db[1].ini closed/a";
    let found = private_in(&base, ".", private);
    let expected = [
        ("/.env", Credential),
        ("/.cache/hub/token", Credential),
        ("/login", Credential),
        (r"/db\[1\].ini", Restricted),
        ("/closed", Restricted),
    ];
    assert_eq!(found, expected.map(|(pattern, reason)| (pattern.to_owned(), reason)));
    assert_eq!(private_in(&base, "../.ssh", "config"), [("/config".to_owned(), Credential)]);

    // Neither a wildcard nor a file above the project names anything.
    let naming = String::from_iter(found.iter().map(|(pattern, _)| format!("!{pattern}\n")));
    fs::write(dir.path().join(IGNORE_FILE), "!.env").unwrap();
    fs::write(base.join(IGNORE_FILE), "!*.ini\n!log*").unwrap();
    assert_eq!(private_in(&base, ".", private), found);
    fs::write(base.join(IGNORE_FILE), naming).unwrap();
    assert_eq!(private_in(&base, ".", private), []);

    // With a umask of 077, no file is less readable than the others.
    let dir = directory("a:600 d/b:600 d:700 .git/objects/c:400");
    assert_eq!(private_in(dir.path(), ".", "a d/b .git/objects/c"), []);
}

#[test]
fn content_makes_a_file_private_whatever_it_is_called() {
    let backup = [&b"mutirao-backup.json"[..], &[0; 100_000]].concat();
    let mut gzipped = Vec::new();
    io::copy(&mut flate2::read::GzEncoder::new(&backup[..], Default::default()), &mut gzipped).unwrap();
    let code = "A2".repeat(28);
    let cases = [
        ("a", backup.clone(), Some(Backup)),
        ("a", gzipped, Some(Backup)),
        ("a", zstd::encode_all(&backup[..], 1).unwrap(), Some(Backup)),
        ("a", format!("\u{feff}{}\r\n", "0f".repeat(32)).into(), Some(Credential)),
        ("__pycache__/a.pyc", b"\0\x01eyJhbGci.eyJyb2xl.c2ln\0".into(), Some(Credential)),
        ("a", format!("{}mutirao join [::1]:9101/{code}", "text\n".repeat(5000)).into(), Some(Invitation)),
        ("a", format!("http://host/{code} 12:30/a eyJa.eyJb postgres://user:password@host").into(), None),
        (".git/config", b"url = https://ana:hunter2@host/a.git".into(), Some(GitPassword)),
        (".git/config", b"url = https://ghp_0123456789abcdefghij@host/a.git".into(), Some(GitPassword)),
        (".git/modules/m/config", b"[http]\n\textraHeader = Authorization: basic eA==".into(), Some(GitPassword)),
        (".git/config", b"helper = \"!f() { echo password=x; }; f\"".into(), Some(GitPassword)),
        (".git/logs/HEAD", b"0 1 Ana <a@b> 1\tpull https://ana:x@host/a".into(), Some(GitPassword)),
        (".git/COMMIT_EDITMSG", b"token = None".into(), None),
        (".git/config", b"url = ssh://git@host:22/a\nurl = https://ana@host/a:b@c\nhelper = store".into(), None),
    ];
    for (number, (name, content, expected)) in cases.into_iter().enumerate() {
        let dir = directory(name);
        fs::write(dir.path().join(name), content).unwrap();
        assert_eq!(private_in(dir.path(), ".", name).pop().map(|(_, reason)| reason), expected, "case {number}");
    }
}

fn git(dir: &Path, words: &str) {
    let status = Command::new("git").current_dir(dir).args(words.split(' ')).status().unwrap();
    assert!(status.success(), "git {words}");
}

#[test]
fn git_says_what_it_ignores_and_runs_nothing_from_the_repository() {
    let ordinary = "a.txt keep.log sub/b.txt out/a.txt";
    let ignored = "a.own A.LOG a.csv sub/a.inner sub/a.log";
    let dir = directory(&format!("{ordinary} {ignored} out/a.own out/a.log monitor:755"));
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    git(dir.path(), "init -q");
    git(dir.path(), "init -q sub");
    git(dir.path(), "add a.txt");
    git(dir.path(), "config core.ignoreCase true");
    git(dir.path(), "config include.path more");
    let top = dir.path().display();
    write(".git/more", &format!("[core]\nexcludesFile = {top}/.git/own\nfsmonitor = {top}/monitor\n"));
    write("monitor", &format!("#!/bin/sh\ntouch {top}/ran\n"));
    write(":odd", "");
    write(".git/own", "*.own");
    write(".gitignore", "*.log\n!keep.log\n*.csv\n!*.{csv,md}\n/out\n");
    write("sub/.git/info/exclude", "*.inner");
    check(&Privacy::new(dir.path()), &[("a.txt :odd keep.log sub/b.txt", None), (ignored, Some(GitIgnored))]);
    check(&Privacy::new(&dir.path().join("out")), &[("a.txt", None), ("a.own a.log", Some(GitIgnored))]);
    assert!(!dir.path().join("ran").exists());

    // Git refuses a repository of an unknown format.
    write(".git/config", "[core]\nrepositoryFormatVersion = 99\n");
    check(&Privacy::new(dir.path()), &[("a.txt keep.log", None), ("A.LOG a.csv sub/a.inner", Some(GitIgnored))]);
    write(".git/config", "[core]\nrepositoryFormatVersion = 99\n[include]\npath = more\n");
    check(&Privacy::new(dir.path()), &[("a.txt a.own", Some(GitIgnored))]);
}

#[test]
fn a_relocated_repository_is_judged_where_it_is() {
    let dir = directory("p/.git main/worktrees/p/HEAD main/HEAD main/logs/HEAD main/refs/heads/fix-token other/pack/a");
    let top = &dir.path().canonicalize().unwrap();
    fs::write(top.join("main/logs/HEAD"), "pull https://ana:x@host/a").unwrap();
    let reasons = || {
        let mut privacy = InputPrivacy::new(&top.join("p"), &top.join("p"));
        for (within, real) in [(".git", "main/worktrees/p"), (".git/common", "main"), (".git/objects", "other")] {
            let relocation =
                Relocation { name: TreePath::default(), real: top.join(real), is_foreign: real == "other" };
            privacy.relocate(within.into(), &relocation);
        }
        ["HEAD", "common/refs/heads/fix-token", "common/logs/HEAD", "objects/pack/a"]
            .map(|name| privacy.judge(&Path::new(".git").join(name)).map(|file| file.reason))
    };
    assert_eq!(reasons(), [None, None, Some(Withheld::GitPassword), Some(Withheld::ForeignRepository)]);
    fs::write(top.join("p/.mutiraoignore"), "!/.git/objects\n!/.git/common/logs/HEAD").unwrap();
    assert_eq!(reasons(), [None; 4]);
}
