//! Keeps file sets on their masters while no job uses them.
//!
//! One thread renews all holds of the process, because a program may have thousands. It ends with the last of them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use mutirao_files::sets::RemoteFolder;

use super::remote_set;
use crate::connection::Connection;
use crate::user_files::locked;

/// How often a hold is renewed. The master lets it expire after 24 hours.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

struct Renewals {
    sets: BTreeMap<u64, RemoteFolder>,
    last_number: u64,
    /// Dropping this ends the thread.
    thread: Option<Sender<()>>,
}

static RENEWALS: Mutex<Renewals> = Mutex::new(Renewals { sets: BTreeMap::new(), last_number: 0, thread: None });

/// Keeps a set on its master until this is dropped. If the command is killed, the master keeps the set for 24 hours.
#[must_use = "the set may be deleted between two jobs once this is dropped"]
pub struct FileSetHold {
    pub(super) remote: RemoteFolder,
    /// Its key in [`RENEWALS`], if it is renewed.
    renewal: Option<u64>,
}

impl FileSetHold {
    /// Holds a set that the master has.
    pub(crate) fn take(master: &Connection, set: &str) -> io::Result<FileSetHold> {
        remote_set(master, set).hold(true)?;
        FileSetHold::renew(master, set)
    }

    /// Takes over an existing hold that is released before it needs renewing.
    pub(super) fn brief(remote: RemoteFolder) -> FileSetHold {
        FileSetHold { remote, renewal: None }
    }

    /// Takes over an existing hold, and renews it.
    pub(super) fn renew(master: &Connection, set: &str) -> io::Result<FileSetHold> {
        let remote = remote_set(master, set);
        let mut renewals = locked(&RENEWALS);
        if renewals.thread.is_none() {
            let (running, ended) = bounded(0);
            thread::Builder::new().name("holds".to_owned()).spawn(move || {
                while ended.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    renew_all();
                }
            })?;
            renewals.thread = Some(running);
        }
        renewals.last_number += 1;
        let number = renewals.last_number;
        renewals.sets.insert(number, remote.clone());
        Ok(FileSetHold { remote, renewal: Some(number) })
    }
}

fn renew_all() {
    // A master may be slow to answer, so the lock is not held meanwhile.
    let sets = Vec::from_iter(locked(&RENEWALS).sets.values().cloned());
    for set in sets {
        let _: io::Result<()> = set.hold(true);
    }
}

impl Drop for FileSetHold {
    fn drop(&mut self) {
        if let Some(number) = self.renewal {
            let mut renewals = locked(&RENEWALS);
            renewals.sets.remove(&number);
            if renewals.sets.is_empty() {
                renewals.thread = None;
            }
        }
        // Do not retry if the master is unavailable.
        self.remote.is_known.set(false);
        let _: io::Result<()> = self.remote.hold(false);
    }
}
