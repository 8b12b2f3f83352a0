//! The files through which `mutirao loan pause` tells a user's workers on this machine to stop lending. They are in
//! `lending-MACHINE/`, beside the state directories.
//!
//! The command writes `pause.json`, and each worker acknowledges it in its own file. This needs neither a master nor a
//! token, and a pause survives a restart. The directory name includes the machine, because several machines may share a
//! home directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_os::replace;
use serde::{Deserialize, Serialize};

use super::dir_names::{machine_hash, machine_name};
use super::disk::{if_found, remove};

const PAUSE: &str = "pause.json";
const ANSWERS: &str = "answers";

/// The machine owner's latest request to pause or resume lending.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseRequest {
    /// Distinguishes this request from earlier ones.
    pub id: u64,
    /// When lending resumes, in seconds since 1970. `None` means not before the next request.
    pub until: Option<u64>,
    /// The reason that the workers report while paused.
    pub reason: String,
}

/// A worker's acknowledgement that it has applied a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseAck {
    /// The id of the request.
    pub id: u64,
    pub process: u32,
    pub name: String,
    pub has_guests: bool,
    /// Why the worker is not lending its slots now. `None` if nothing prevents it.
    pub not_lent: Option<String>,
    /// Whether the worker's lending policy, and so the pause, also applies to the jobs of other users in its own lab.
    #[serde(default)]
    pub is_desktop: bool,
}

/// The directory for pause requests. It exists only after the first request. All errors come from the file system.
#[derive(Clone, Debug)]
pub struct PauseDir(pub PathBuf);

impl PauseDir {
    /// The pause directory of this machine, in a user's base state directory.
    pub fn under(base: &Path) -> PauseDir {
        PauseDir(base.join(format!("lending-{}", machine_hash(&machine_name()))))
    }

    /// The latest request, if there is one. A damaged request counts as a pause, which is the safer mistake.
    pub fn read(&self) -> io::Result<Option<PauseRequest>> {
        let damaged = |_| PauseRequest {
            reason: format!("{PAUSE} is damaged; reset it with `mutirao loan resume`"),
            ..PauseRequest::default()
        };
        Ok(if_found(fs::read(self.0.join(PAUSE)))?.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_else(damaged)))
    }

    /// Stores a request durably, and creates the directory for the workers' acknowledgements.
    pub fn request(&self, pause: &PauseRequest) -> io::Result<()> {
        mutirao_os::create_dir(&self.0.join(ANSWERS))?;
        replace(&self.0, PAUSE, &serde_json::to_vec(pause)?)
    }

    /// Stores a worker's acknowledgement, unless no command is waiting for one.
    pub fn answer(&self, answer: &PauseAck) -> io::Result<()> {
        let name = format!("{}.json", answer.process);
        if_found(replace(&self.0.join(ANSWERS), &name, &serde_json::to_vec(answer)?)).map(drop)
    }

    /// The acknowledgements that workers have stored so far for the request with this id.
    pub fn answers(&self, id: u64) -> Vec<PauseAck> {
        let files = fs::read_dir(self.0.join(ANSWERS)).into_iter().flatten().flatten().map(|file| file.path());
        let whole = files.filter(|path| path.extension().is_some_and(|it| it == "json"));
        let all = whole.filter_map(|path| serde_json::from_slice::<PauseAck>(&fs::read(path).ok()?).ok());
        all.filter(|answer| answer.id == id).collect()
    }

    /// Deletes the acknowledgements and their directory, so that no more are stored.
    pub fn stop_listening(&self) -> io::Result<()> {
        remove(&self.0.join(ANSWERS))
    }
}
