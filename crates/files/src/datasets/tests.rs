//! Tests of a worker's dataset cache.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;

use super::*;
use crate::store::tests::MemoryDisk;
use crate::tree::tests::{name, tree};

const DATA: &str = "in/data/a=one in/data/sub/b=two in/data/empty= in/data/link>a";

struct DatasetFixture {
    dir: tempfile::TempDir,
    datasets: DatasetCache,
    /// The number of bytes fetched.
    fetched: Cell<u64>,
}

impl DatasetFixture {
    fn start(dir: tempfile::TempDir) -> DatasetFixture {
        let datasets = DatasetCache::new(dir.path().join("kept"), dir.path().join("work"), u64::MAX, 1);
        DatasetFixture { datasets, dir, fetched: Cell::new(0) }
    }

    fn run(&self, user: &str, files: &str, mut work: impl FnMut(&Path)) -> io::Result<()> {
        let fetch = |sink: &mut dyn ObjectSink| {
            sink.wanted()?.into_iter().try_for_each(|(object, from)| {
                let bytes = [b"one", b"two", b"new"].into_iter().find(|bytes| Object::of(*bytes) == object).unwrap();
                self.fetched.set(self.fetched.get() + object.size - from);
                sink.receive((object, from), &mut &bytes[from as usize..])
            })
        };
        let wanted = Arc::new(DatasetSpec::take(&name("in/data"), &mut tree(files))?);
        let dataset = self.datasets.get_or_fetch(user, &wanted, &MemoryDisk::default().store(0), &fetch, &|| Ok(()))?;
        let job = tempfile::tempdir_in(&self.dir)?;
        dataset.with_view_in(job.path(), &mut || work(&job.path().join("in/data")))
    }
}

fn shell(line: &str) -> impl Fn(&Path) {
    move |dir| assert!(Command::new("sh").args(["-ec", line]).current_dir(dir).status().unwrap().success(), "{line}")
}

fn is_original(dir: &Path) {
    shell("test $(cat link sub/b)$(find . -type f | grep -c .) = onetwo3")(dir);
}

#[test]
fn an_edit_fails_all_jobs_that_share_the_file_and_only_that_file_is_fetched_again() {
    let hidden = "sleep 0.03; chmod u+w a; printf bad > a; chmod u-w a; touch -r empty a";
    for edit in ["chmod u+w a; echo >> a", hidden] {
        let worker = DatasetFixture::start(tempfile::tempdir().unwrap());
        let of_other_user = worker.run("rui", DATA, |untouched| {
            worker.run("ana", DATA, |_| drop(worker.run("ana", DATA, shell(edit)).unwrap_err())).unwrap_err();
            is_original(untouched);
        });
        of_other_user.and(worker.run("ana", DATA, is_original)).unwrap();
        assert_eq!(worker.fetched.get(), 6 + 6 + 3);
    }
}

#[test]
fn changed_directory_entries_fail_only_the_job_that_changed_them() {
    let worker = DatasetFixture::start(tempfile::tempdir().unwrap());
    for edit in ["rm -f a", ": > sub/c", "cp a c; mv -f c a", "ln -sf empty link", "cd ../..; mv in x; ln -s x in"] {
        let edit = format!("chmod u+w . sub; {edit}");
        worker.run("ana", DATA, |_| drop(worker.run("ana", DATA, shell(&edit)).unwrap_err())).unwrap();
        worker.run("ana", DATA, is_original).unwrap();
    }
    worker.run("ana", DATA, shell("ln a ../harmless")).unwrap();
    assert_eq!(worker.fetched.get(), 6);
}

#[test]
fn only_missing_bytes_are_fetched_even_after_a_restart() {
    let first = DatasetFixture::start(tempfile::tempdir().unwrap());
    first.run("ana", DATA, is_original).unwrap();
    drop(first.datasets);
    let worker = DatasetFixture::start(first.dir);
    shell("chmod u+w *; printf t > $(grep -l two *)")(&worker.datasets.dir);
    worker.run("ana", DATA, is_original).unwrap();
    assert_eq!(worker.fetched.take(), 2);
    let needs_room = |_: &Path| worker.datasets.trim(u64::MAX).unwrap();
    worker.run("ana", "in/data/renamed=one in/data/c=new", needs_room).unwrap();
    assert_eq!((worker.fetched.get(), fs::read_dir(&worker.datasets.dir).unwrap().count()), (3, 2));
}
