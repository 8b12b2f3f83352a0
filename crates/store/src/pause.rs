//! `lending-MACHINE/`, beside the state directories: how `node loan pause` and the workers of a user talk.
//!
//! The command writes `pause.json`, and each worker answers in a file of its own. So no master and no token is needed,
//! and a pause survives a restart. The name has the machine in it, because several may share a home directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_os::replace;
use serde::{Deserialize, Serialize};

use super::disk::{if_found, remove};
use super::place::{machine_hash, machine_name};

const PAUSE: &str = "pause.json";
const ANSWERS: &str = "answers";

/// The latest order of the owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// Tells it from earlier orders.
    pub id: u64,
    /// When lending goes on, in seconds since 1970. `None`: not before the next order.
    pub until: Option<u64>,
    /// What the workers say meanwhile.
    pub reason: String,
}

/// What a worker says once it follows an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The id of the order.
    pub id: u64,
    pub process: u32,
    pub name: String,
    pub has_guests: bool,
    /// Why it is not lent now.
    pub not_lent: Option<String>,
    /// Whether the jobs of other people count as guests too.
    #[serde(default)]
    pub is_desktop: bool,
}

/// The directory. It exists only after the first order. All errors are those of the file system.
#[derive(Clone, Debug)]
pub struct PauseDir(pub PathBuf);

impl PauseDir {
    /// That of this machine, in the directory for a user's state.
    pub fn under(base: &Path) -> PauseDir {
        PauseDir(base.join(format!("lending-{}", machine_hash(&machine_name()))))
    }

    /// The latest order, if there is one. A damaged one counts as a pause, which is the safer mistake.
    pub fn read(&self) -> io::Result<Option<Pause>> {
        let damaged = |_| Pause { reason: format!("{PAUSE} is damaged, see `node loan resume`"), ..Pause::default() };
        Ok(if_found(fs::read(self.0.join(PAUSE)))?.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_else(damaged)))
    }

    /// Stores an order durably, and makes room for its answers.
    pub fn order(&self, pause: &Pause) -> io::Result<()> {
        mutirao_os::create_dir(&self.0.join(ANSWERS))?;
        replace(&self.0, PAUSE, &serde_json::to_vec(pause)?)
    }

    /// Stores an answer, unless nobody waits for any.
    pub fn answer(&self, answer: &Answer) -> io::Result<()> {
        let name = format!("{}.json", answer.process);
        if_found(replace(&self.0.join(ANSWERS), &name, &serde_json::to_vec(answer)?)).map(drop)
    }

    /// The answers to this order so far.
    pub fn answers(&self, id: u64) -> Vec<Answer> {
        let files = fs::read_dir(self.0.join(ANSWERS)).into_iter().flatten().flatten().map(|file| file.path());
        let whole = files.filter(|path| path.extension().is_some_and(|it| it == "json"));
        let all = whole.filter_map(|path| serde_json::from_slice::<Answer>(&fs::read(path).ok()?).ok());
        all.filter(|answer| answer.id == id).collect()
    }

    /// Deletes the answers, and takes no more.
    pub fn stop_listening(&self) -> io::Result<()> {
        remove(&self.0.join(ANSWERS))
    }
}
