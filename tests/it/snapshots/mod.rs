//! Whole transcripts of what people read. Each `.txt` file here is a story: its commands are run again, and the file
//! must come out the same. `SNAPSHOTS=overwrite` rewrites it instead. docs/contributing/testing.md has the format.
#![cfg(target_os = "linux")]

mod masks;
mod story;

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
    ($($name:ident),* $(,)?) => {
        $(#[test]
        fn $name() {
            check(stringify!($name));
        })*

        #[test]
        fn every_story_is_a_test() {
            let names = fs::read_dir(file("")).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let mut stories: Vec<String> = names.filter_map(|name| Some(name.strip_suffix(".txt")?.to_owned())).collect();
            stories.sort();
            assert_eq!(stories, [$(stringify!($name)),*]);
        }
    };
}

stories!(
    backups,
    batches,
    doctor,
    each,
    each_files,
    each_stopping,
    job_files,
    job_options,
    jobs,
    joining,
    names,
    no_node,
    starting,
    typos,
    up,
    values_and_locks,
    waiting,
);
