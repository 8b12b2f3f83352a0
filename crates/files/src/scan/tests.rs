//! Tests of finding and hashing a user's input files.

use std::os::unix::fs::symlink;

use super::*;
use crate::tree::tests::name;

/// A directory with files such as `a/b=content` and links such as `a>target`.
fn directory(words: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for word in words.split(' ') {
        let (path, rest) = word.split_once(['=', '>']).unwrap();
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        if word.contains('>') { symlink(rest, path) } else { fs::write(path, rest) }.unwrap();
    }
    dir
}

/// Scans an input, and lists the files and symlinks that a job would get.
fn scanned_paths(base: &Path, typed: &str, exclusions: &Exclusions) -> io::Result<String> {
    let mut scan = InputScan::default();
    scan.add(TreePath::from_path(Path::new(typed)).unwrap(), base, Path::new(typed), exclusions)?;
    let word = |(name, node): (&TreePath, &TreeNode)| match node {
        TreeNode::Directory(_) => None,
        TreeNode::File(_) => Some(name.to_string()),
        TreeNode::Link(text) => Some(format!("{name}>{}", String::from_utf8_lossy(text))),
    };
    Ok(Vec::from_iter(scan.tree.iter().filter_map(word)).join(" "))
}

#[test]
fn symlinks_inside_an_input_are_preserved_and_others_are_followed() {
    let dir = directory("in/lib/a=1 in/lib64>lib in/lib/up>../lib64/a in/.#a>ana@desk.7 in/out>../far far/b=2 far/c>b");
    let expected = "in/.#a>ana@desk.7 in/lib/a in/lib/up>../lib64/a in/lib64>lib in/out/b in/out/c>b";
    assert_eq!(scanned_paths(dir.path(), "in", &Exclusions::default()).unwrap(), expected);
    symlink("/nowhere", dir.path().join("far/lost")).unwrap();
    assert!(
        scanned_paths(dir.path(), "in", &Exclusions::default())
            .unwrap_err()
            .to_string()
            .contains("broken symbolic link")
    );
}

#[test]
fn patterns_follow_the_rules_of_gitignore_and_never_hide_the_input_itself() {
    let dir =
        directory("p/a.log=1 p/keep.log=1 p/build/x=1 p/src/build=1 p/src/y.tmp=1 p/z.tmp=1 p/out/r=1 p/.git/h=1");
    // A BOM and CR LF line endings, as Notepad writes them.
    fs::write(dir.path().join(IGNORE_FILE), "\u{feff}*.log\r\n!keep.log\r\nbuild/\r\n.mutiraoignore\r\n").unwrap();
    fs::write(dir.path().join("p/src").join(IGNORE_FILE), "# CR alone ends a line too\r/*.tmp\r").unwrap();
    let exclusions = Exclusions::new(&[".git".to_owned()], Some(&dir.path().join("p/out"))).unwrap();
    for typed in [".", "p"] {
        assert_eq!(scanned_paths(dir.path(), typed, &exclusions).unwrap(), "p/keep.log p/src/build p/z.tmp", "{typed}");
    }
    assert_eq!(scanned_paths(dir.path(), "p/a.log", &exclusions).unwrap(), "p/a.log");
    for pattern in ["p/src", "./p/src", "/src"] {
        let exclusions = Exclusions::new(&[pattern.to_owned()], None).unwrap();
        assert!(!scanned_paths(dir.path(), "p", &exclusions).unwrap().contains("src"), "{pattern}");
    }
}

#[test]
fn a_cached_hash_is_not_used_after_an_edit_that_preserves_size_and_mtime() {
    let dir = directory("in/small=old");
    let input = dir.path().join("in");
    fs::write(input.join("large"), vec![0; 9 << 20]).unwrap();
    let content = || {
        let mut scan = InputScan { hash_cache_dir: Some(dir.path().join("hashes")), ..InputScan::default() };
        scan.add(TreePath::default(), &input, Path::new("."), &Exclusions::default()).unwrap();
        scan.tree.get(&name("large")).cloned()
    };
    let before = content();
    while mutirao_os::shows_changes(&input) && !dir.path().join("hashes").exists() {
        assert_eq!(content(), before);
    }
    let time = input.join("large").metadata().unwrap().modified().unwrap();
    let edited = vec![1; 9 << 20];
    fs::write(input.join("large"), &edited).unwrap();
    File::open(input.join("large")).unwrap().set_modified(time).unwrap();
    assert!(matches!(content(), Some(TreeNode::File(file)) if file.content == Object::of(&edited)));
}
