//! `favours.json`: the slot time that a master has lent to and borrowed from each partner.
//!
//! No job depends on it, so no fault of this file stops a node. A damaged file is renamed. One that is newer, or that
//! the system cannot read, stays as it is, and nothing is stored in this run.

use std::time::Duration;
use std::{fs, io};

use mutirao_sorted::SortedMap;
use mutirao_wire::ServerId;
use mutirao_wire::favours::Favours;
use serde::{Deserialize, Serialize};

use super::Dir;
use super::writer::NewestWriter;

pub(super) const FILE: &str = "favours.json";
const FORMAT: u64 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    format: u64,
    /// By the id of the partner.
    peers: SortedMap<String, Totals>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Totals {
    name: String,
    lent_ms: u64,
    borrowed_ms: u64,
}

/// The part of the file that every format has.
#[derive(Deserialize)]
struct Head {
    format: u64,
}

/// Writes the account on a thread of its own. Dropping it writes what is queued, waiting at most half a second.
#[derive(Debug)]
pub struct FavoursStore {
    dir: Dir,
    /// Started by the first save, because many masters never lend.
    writer: Option<NewestWriter<Stored>>,
}

impl FavoursStore {
    /// The store, and the totals that it holds. `None`, after a warning, if the file must not be replaced.
    pub fn open(dir: &Dir) -> Option<(FavoursStore, Vec<Favours>)> {
        match load(dir) {
            Ok(stored) => Some((FavoursStore { dir: dir.clone(), writer: None }, stored)),
            Err(error) => {
                let outcome = "it is left as it is; the account of favours begins at zero and is not stored";
                log::warn!("{}: {error}; {outcome}", dir.join(FILE).display());
                None
            }
        }
    }

    /// Queues the totals for writing, and returns at once. A write that fails is logged and repeated.
    pub fn save(&mut self, totals: Vec<Favours>) {
        if self.writer.is_none() {
            let started = NewestWriter::start(self.dir.clone(), FILE, |dir, stored| dir.replace_json(FILE, stored));
            let warn = |error: &io::Error| log::warn!("state: cannot start a thread for {FILE}: {error}");
            self.writer = started.inspect_err(warn).ok();
        }
        if let Some(writer) = &self.writer {
            writer.save(to_stored(totals));
        }
    }
}

/// The stored totals. A damaged file is renamed, with a warning, and counts as empty.
pub(super) fn load(dir: &Dir) -> io::Result<Vec<Favours>> {
    let damage = match dir.read(FILE).and_then(|bytes| bytes.map_or(Ok(Vec::new()), |bytes| parse(&bytes))) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
        other => return other,
    };
    let file = dir.join(FILE);
    let aside = dir.join(&format!("{FILE}.damaged"));
    fs::rename(&file, &aside).map_err(|error| io::Error::other(format!("{damage}; cannot rename it: {error}")))?;
    log::warn!("{}: {damage}; renamed to {}; the account of favours begins at zero", file.display(), aside.display());
    Ok(Vec::new())
}

/// Damage is an error of the kind `InvalidData`.
fn parse(bytes: &[u8]) -> io::Result<Vec<Favours>> {
    let damaged = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let Head { format } = serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    if format != FORMAT {
        return Err(io::Error::other(format!("it has format {format}; this version reads format {FORMAT}")));
    }
    let Stored { peers, .. } = serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    let favours = |(peer, totals): (String, Totals)| {
        Ok(Favours {
            peer: ServerId::new(peer).ok_or_else(|| damaged("a key of `peers` is no id".to_owned()))?,
            name: totals.name,
            lent: Duration::from_millis(totals.lent_ms),
            borrowed: Duration::from_millis(totals.borrowed_ms),
            lent_slots: 0,
            borrowed_slots: 0,
        })
    };
    peers.into_iter().map(favours).collect()
}

fn to_stored(totals: Vec<Favours>) -> Stored {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let peers = totals.into_iter().map(|Favours { peer, name, lent, borrowed, .. }| {
        (peer.to_string(), Totals { name, lent_ms: millis(lent), borrowed_ms: millis(borrowed) })
    });
    Stored { format: FORMAT, peers: peers.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Seal;

    const FORMAT_1: &str = r#"{"format":1,"peers":{"B":{"name":"beta","lent_ms":147600000,"borrowed_ms":1500}}}"#;

    #[test]
    fn format_1_is_read_and_written() {
        let totals = parse(FORMAT_1.as_bytes()).unwrap();
        let [beta] = totals.as_slice() else { panic!("{totals:?}") };
        assert_eq!((beta.name.as_str(), beta.lent.as_secs(), beta.borrowed.as_millis()), ("beta", 41 * 3600, 1500));
        assert_eq!(serde_json::to_string(&to_stored(totals)).unwrap(), FORMAT_1);
    }

    #[test]
    fn nothing_is_written_without_a_save() {
        let base = tempfile::tempdir().unwrap();
        assert_eq!(FavoursStore::open(&Dir::plain(base.path())).unwrap().1, []);
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_damaged_file_is_set_aside() {
        let base = tempfile::tempdir().unwrap();
        let plain = Dir::plain(base.path());
        let sealed = Dir { seal: Seal::temporary(), ..plain.clone() };
        let without_id = FORMAT_1.replace("\"B\"", "\"\"");
        let negative = FORMAT_1.replace("1500", "-1");
        for (dir, text) in
            [(&plain, ""), (&plain, &FORMAT_1[..30]), (&plain, &without_id), (&plain, &negative), (&sealed, FORMAT_1)]
        {
            fs::write(dir.join(FILE), text).unwrap();
            assert_eq!(FavoursStore::open(dir).unwrap().1, [], "{text}");
            assert_eq!(fs::read_to_string(dir.join("favours.json.damaged")).unwrap(), text);
            assert!(!dir.join(FILE).exists(), "{text}");
        }
    }

    #[test]
    fn a_newer_file_stays_and_gets_no_store() {
        let base = tempfile::tempdir().unwrap();
        let dir = Dir::plain(base.path());
        let newer = r#"{"format":2,"peers":[]}"#;
        fs::write(dir.join(FILE), newer).unwrap();
        assert!(FavoursStore::open(&dir).is_none());
        assert_eq!(fs::read_to_string(dir.join(FILE)).unwrap(), newer);
    }
}
