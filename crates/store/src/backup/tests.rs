use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use mutirao_auth::{Revocations, Secret};
use mutirao_state_machine::{JobNumber, JobSpec, JobWrite, WriteSeq};
use mutirao_wire::{Durability, Json, ServerId, ServiceName};

use super::*;
use crate::jobs::{JobStore, JobWriter, Recovered, StoreNote};
use crate::{DataDir, SealKey, StateDir, revocations};

const ADDRESS: &str = "127.0.0.1:9101";

fn key(letter: &str) -> SealKey {
    SealKey::from(Secret::new(letter.repeat(32)).unwrap())
}

fn lock(base: &Path) -> StateDir {
    StateDir::open(base, ADDRESS.parse().unwrap()).unwrap()
}

struct BackupFixture {
    writer: JobWriter,
    notes: mpsc::Receiver<StoreNote>,
    recovered: Recovered,
    stored: u64,
    id: ServerId,
    dir: StateDir,
}

impl BackupFixture {
    fn start(base: &Path, key: Option<&SealKey>) -> BackupFixture {
        let mut dir = lock(base);
        dir.unlock(key, false).unwrap();
        let id = dir.identity().unwrap().unwrap_or_else(|| dir.create_identity().unwrap());
        dir.use_key(key, false, &id).unwrap();
        crate::group::GroupStore::open_in(&dir.dir(), &id).unwrap();
        let (store, recovered) = JobStore::open_in(&dir.dir(), Durability::Os, &id).unwrap();
        let (notify, notes) = mpsc::channel();
        let writer = store.start(move |note| drop(notify.send(note))).unwrap();
        BackupFixture { writer, notes, recovered, stored: 0, id, dir }
    }

    fn store_job(&mut self) {
        self.stored += 1;
        let spec = JobSpec {
            service: ServiceName::run(),
            method: ServiceName::run(),
            params: Json::null(),
            priority: 5,
            delay: Duration::ZERO,
            timeout: Duration::from_secs(1),
            attempts: 1,
            key: Some(format!("private-{}", self.stored).into()),
        };
        let number = JobNumber::new(self.recovered.boot, self.stored).unwrap();
        self.writer.push(WriteSeq(self.stored), Box::new(JobWrite::Put { number, spec }));
        self.writer.flush();
        assert_eq!(self.notes.recv().unwrap(), StoreNote::Written { through: WriteSeq(self.stored) });
    }
}

fn save(dir: &DataDir) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    BackupSnapshot::take(dir, ADDRESS.parse().unwrap(), true, Duration::ZERO)?.write(&mut bytes)?;
    Ok(bytes)
}

#[test]
fn a_backup_of_a_master_that_keeps_writing_has_every_job_that_was_confirmed_before_it() {
    let base = tempfile::tempdir().unwrap();
    let mut master = BackupFixture::start(base.path(), None);
    let dir = master.dir.dir();
    let confirmed = Arc::new(AtomicU64::new(0));
    let is_over = Arc::new(AtomicBool::new(false));
    let writing = std::thread::spawn({
        let confirmed = Arc::clone(&confirmed);
        let is_over = Arc::clone(&is_over);
        move || {
            while !is_over.load(Ordering::SeqCst) && master.stored < 20_000 {
                master.store_job();
                confirmed.store(master.stored, Ordering::SeqCst);
            }
            master
        }
    });
    for _ in 0..4 {
        let before = confirmed.load(Ordering::SeqCst);
        let backup = save(&dir).unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        restore(&lock(elsewhere.path()), &backup[..], None).unwrap();
        let recovered = BackupFixture::start(elsewhere.path(), None).recovered;
        assert!(recovered.jobs.len() as u64 >= before, "{} of {before}", recovered.jobs.len());
        assert_eq!(recovered.rolled_back, None);
    }
    is_over.store(true, Ordering::SeqCst);
    writing.join().unwrap();
}

#[test]
fn an_encrypted_backup_is_opaque_and_a_restore_keeps_later_revocations_and_the_replaced_state() {
    let base = tempfile::tempdir().unwrap();
    let mut master = BackupFixture::start(base.path(), Some(&key("k")));
    master.store_job();
    let backup = save(&master.dir.dir()).unwrap();
    assert!(BackupInfo::read(&backup[..]).unwrap().label.encrypted);
    for secret in ["private-1", master.id.as_str()] {
        assert!(memchr::memmem::find(&backup, secret.as_bytes()).is_none(), "{secret}");
    }
    let mut tokens = Revocations::default();
    tokens.add("stolen", None, 0).unwrap();
    revocations::save(&master.dir.dir(), tokens).unwrap();
    master.store_job();
    let id = master.id.clone();
    drop(master);

    let error = restore(&lock(base.path()), &backup[..], Some(&key("x"))).unwrap_err();
    assert!(error.to_string().contains("wrong key"), "{error}");
    let replaced = restore(&lock(base.path()), &backup[..], None).unwrap().replaced.unwrap();
    let master = BackupFixture::start(base.path(), Some(&key("k")));
    assert_eq!((&master.id, master.recovered.jobs.len()), (&id, 1));
    assert!(master.recovered.boot > 100, "the job numbers skip ahead");
    assert_eq!(revocations::load(&master.dir.dir()).unwrap().iter().count(), 1);
    assert_eq!(BackupFixture::start(&replaced, Some(&key("k"))).recovered.jobs.len(), 2);
}

#[test]
fn a_truncated_or_modified_backup_is_refused_and_the_state_is_kept() {
    let base = tempfile::tempdir().unwrap();
    let mut master = BackupFixture::start(base.path(), None);
    master.store_job();
    let backup = save(&master.dir.dir()).unwrap();
    master.store_job();
    drop(master);
    let mut changed = backup.clone();
    changed[memchr::memmem::find(&backup, b"private-1").unwrap()] ^= 1;
    let end = memchr::memmem::rfind(&backup, CHECKSUM.as_bytes()).unwrap() + 512;
    for bad in (0..=end).step_by(256).map(|length| &backup[..length]).chain([&changed[..]]) {
        let error = restore(&lock(base.path()), bad, None).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData, "{} bytes: {error}", bad.len());
    }
    assert_eq!(BackupFixture::start(base.path(), None).recovered.jobs.len(), 2);
}

#[test]
fn only_names_inside_the_state_are_unpacked() {
    let is_state = |path: &Path| is_allowed(path, false);
    assert!(!is_allowed(Path::new("lab/../secret"), true));
    assert!(is_state(Path::new("files/set/in.a.file")) && is_state(Path::new("identity.json")));
    for name in ["../jobs/a", "/jobs/a", "jobs/../../a", "lock", "jobs2/a", ""] {
        assert!(!is_state(Path::new(name)), "{name}");
    }
}

#[test]
fn damage_in_a_log_is_not_saved_as_a_shorter_log() {
    let base = tempfile::tempdir().unwrap();
    let mut master = BackupFixture::start(base.path(), None);
    (0..3).for_each(|_| master.store_job());
    let segment = master.dir.path().join("jobs/jobs-00000001.log");
    let mut bytes = fs::read(&segment).unwrap();
    let at = memchr::memmem::find(&bytes, b"private-1").unwrap();
    bytes[at] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let error = save(&master.dir.dir()).unwrap_err();
    assert_eq!(error.to_string(), "jobs/jobs-00000001.log is damaged");
}

#[test]
fn no_master_starts_on_an_interrupted_restore_until_it_is_repeated() {
    let base = tempfile::tempdir().unwrap();
    let mut master = BackupFixture::start(base.path(), None);
    master.store_job();
    let backup = save(&master.dir.dir()).unwrap();
    let path = master.dir.path().to_owned();
    drop(master);
    fs::create_dir(path.join("restoring")).unwrap();
    fs::remove_dir_all(path.join("jobs")).unwrap();
    let error = lock(base.path()).unlock(None, false).unwrap_err();
    assert!(error.to_string().contains("run `mutirao admin restore` again"), "{error}");
    restore(&lock(base.path()), &backup[..], None).unwrap();
    assert_eq!(BackupFixture::start(base.path(), None).recovered.jobs.len(), 1);
}

#[test]
fn the_files_of_a_lab_are_checked_like_the_state() {
    let base = tempfile::tempdir().unwrap();
    let master = BackupFixture::start(base.path(), None);
    let plain = save(&master.dir.dir()).unwrap();
    let files = LabFiles::from_iter([("neighbours/f/token".to_owned(), "private".to_owned())]);
    let mut backup = io::Cursor::new(plain.clone());
    add_lab(&mut backup, BackupInfo::read(&plain[..]).unwrap().label, &files).unwrap();
    let mut bytes = backup.into_inner();
    let contents = BackupInfo::read(&bytes[..]).unwrap();
    assert!(contents.lab == files && contents.matches_state_dir(master.dir.path()));
    assert!(BackupInfo::read(&bytes[..plain.len() - 1024]).is_err(), "it is cut behind the state");
    let token = bytes.windows(7).rposition(|text| text == b"private").unwrap();
    bytes[token] ^= 1;
    assert!(BackupInfo::read(&bytes[..]).is_err());
}
