//! The *session* of a worker: a number for each of its starts, under which it holds the leases of its instances.
//!
//! A worker that has the lock of its state directory knows that all earlier starts in that directory have ended. It
//! names their sessions to the leader, which then need not wait for their leases.
//!
//! Each start creates an empty file, and its session is a digest of the name, the inode and the time of creation of
//! that file. So a copy of the directory yields other numbers, and cannot claim the instances of a worker that still
//! runs.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use mutirao_sorted::Order;
use ring::digest::{SHA256, digest};

use crate::Dir;
use crate::jobs::describe;

const PREFIX: &str = "session-";

/// How many earlier starts are remembered. A worker may be restarted several times within a lease.
const KEPT: usize = 4;

/// A number below 2^48 that stands for a text. Other programs read numbers exactly only up to 2^53.
pub fn number_of(text: &str) -> u64 {
    digest(&SHA256, text.as_bytes()).as_ref()[..6].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn session_of(file: &Path) -> Option<u64> {
    Some(number_of(&format!("{} {}", file.file_name()?.display(), describe(file)?)))
}

/// Begins a session. Returns its number, and those of the last starts in this directory, newest first.
pub fn begin(dir: &Dir) -> io::Result<(u64, Vec<u64>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(&dir.path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let count = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-')?.0.parse::<u64>().ok());
        files.extend(count.map(|count| (count, entry.path())));
    }
    files.order_by(|one, other| other.cmp(one));
    let count = files.first().map_or(0, |(count, _)| count.saturating_add(1));
    let own = dir.join(&format!("{PREFIX}{count}-{}", uuid::Uuid::new_v4().simple()));
    File::create(&own)?;
    for (_, file) in files.split_off(KEPT.min(files.len())) {
        fs::remove_file(file)?;
    }
    let session = session_of(&own).ok_or(io::ErrorKind::NotFound)?;
    Ok((session, files.iter().filter_map(|(_, file)| session_of(file)).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn a_start_knows_the_last_sessions_of_its_directory_and_a_copy_does_not() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut sessions = Vec::new();
        for _ in 0..12 {
            let (session, earlier) = begin(&Dir::plain(original.path())).unwrap();
            assert_eq!(earlier, sessions[..KEPT.min(sessions.len())]);
            sessions.insert(0, session);
        }
        for entry in fs::read_dir(original.path()).unwrap().flatten() {
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        let (_, earlier) = begin(&Dir::plain(copy.path())).unwrap();
        assert!(earlier.len() == KEPT && earlier.iter().all(|session| !sessions.contains(session)));
    }
}
