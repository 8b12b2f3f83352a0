//! Whole transcripts of what people read. Each `.txt` file here is a story: its commands are run again, and the file
//! must come out the same. `SNAPSHOTS=overwrite` rewrites it instead. docs/contributing/testing.md has the format.
#![cfg(target_os = "linux")]

mod masks;
mod story;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/snapshots").join(name)
}

fn check(name: &str) {
    let path = file(&format!("{name}.txt"));
    let told = story::tell(&fs::read_to_string(&path).unwrap());
    snapbox::assert_data_eq!(told, snapbox::Data::read_from(&path, None).raw());
}

macro_rules! stories {
    (main: $($main:ident),*; extended: $($extended:ident),*;) => {
        $(#[test]
        fn $main() {
            check(stringify!($main));
        })*

        $(#[test]
        #[ignore = "a longer story: .ci/run ignored"]
        fn $extended() {
            check(stringify!($extended));
        })*

        #[test]
        fn every_story_is_a_test() {
            let names = fs::read_dir(file("")).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let stories = BTreeSet::from_iter(names.filter_map(|name| Some(name.strip_suffix(".txt")?.to_owned())));
            let tests = [$(stringify!($main),)* $(stringify!($extended),)*];
            assert_eq!(stories, tests.map(str::to_owned).into());
        }
    };
}

stories!(
    main: each, jobs, no_node, starting, typos, up;
    extended: backups, batches, doctor, each_files, each_stopping, job_files, job_options, joining, names,
        values_and_locks, waiting;
);
