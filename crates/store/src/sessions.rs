//! Lets a restarted worker get its app instances back without waiting for their leases to expire. Each start of a
//! worker gets a new *session*, under which it holds the leases of its app instances.
//!
//! A worker that holds the lock on its state directory knows that all earlier sessions in that directory have ended. It
//! reports them to the leader, which then need not wait for their leases to expire.
//!
//! Each start creates an empty file, and the session number is a digest of that file's name, inode and creation time. A
//! copy of the directory therefore yields different numbers, and cannot claim the instances of a worker that is still
//! running.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use ring::digest::{SHA256, digest};

use crate::DataDir;
use crate::jobs::file_identity;

const PREFIX: &str = "session-";

/// The number of earlier sessions to remember. A worker may restart several times within one lease period.
const KEPT_SESSIONS: usize = 4;

/// Hashes a string to a 48-bit number. Other programs can only read integers exactly up to 2^53.
pub fn hash48(text: &str) -> u64 {
    digest(&SHA256, text.as_bytes()).as_ref()[..6].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn session_of(file: &Path) -> Option<u64> {
    Some(hash48(&format!("{} {}", file.file_name()?.display(), file_identity(file)?)))
}

/// Starts a session. Returns its number and the numbers of the previous sessions in this directory, newest first.
pub fn begin(dir: &DataDir) -> io::Result<(u64, Vec<u64>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(&dir.path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let count = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-')?.0.parse::<u64>().ok());
        files.extend(count.map(|count| (count, entry.path())));
    }
    files.sort_by(|one, other| other.cmp(one));
    let count = files.first().map_or(0, |(count, _)| count.saturating_add(1));
    let own = dir.join(&format!("{PREFIX}{count}-{}", uuid::Uuid::new_v4().simple()));
    File::create(&own)?;
    for (_, file) in files.split_off(KEPT_SESSIONS.min(files.len())) {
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
            let (session, earlier) = begin(&DataDir::plain(original.path())).unwrap();
            assert_eq!(earlier, sessions[..KEPT_SESSIONS.min(sessions.len())]);
            sessions.insert(0, session);
        }
        for entry in fs::read_dir(original.path()).unwrap().flatten() {
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        let (_, earlier) = begin(&DataDir::plain(copy.path())).unwrap();
        assert!(earlier.len() == KEPT_SESSIONS && earlier.iter().all(|session| !sessions.contains(session)));
    }
}
