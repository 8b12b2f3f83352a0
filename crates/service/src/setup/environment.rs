//! The conda environment of a job is a setup of its own, which depends only on its bundle and on whose job it is.
//! Bundles that differ only in their editable wheels are versions of one family, and so take over each other's directories.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use mutirao_wire::conda::Conda;
use mutirao_wire::setup::Setup;
use mutirao_wire::spelling::spelled;

use super::{Access, Lease, Purpose, contents, locked};
use crate::{Dataset, Failure};

/// The environment as one job sees it.
#[derive(Default)]
pub struct Environment {
    pub(super) id: String,
    owner: String,
    /// The installation is confined like a command of this method of `shell`.
    pub(crate) method: String,
    /// It is set when the inputs have arrived.
    pub(crate) bundle: OnceLock<Arc<dyn Dataset>>,
    /// A digest of the bundle, in which only the name of an editable project counts.
    base: OnceLock<String>,
    /// Keeps the installation for a job that has fetched no inputs, until that job runs.
    pub(super) reserved: Mutex<Option<Lease>>,
    /// It is set before any command of the job starts.
    pub(crate) installed: OnceLock<Installed>,
}

/// The installation that a job uses.
pub(crate) struct Installed {
    /// As [`Lease::dir`] has it.
    pub(crate) dir: PathBuf,
    pub(crate) number: u64,
    /// What the sandbox has denied the post-link scripts.
    pub(crate) doubts: Vec<mutirao_process::confine::Doubt>,
    pub(crate) made: Arc<super::Made>,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

impl Environment {
    /// `owner` is like [`Access::owner`].
    pub fn new(conda: &Conda, method: &str, owner: String) -> Environment {
        Environment { id: conda.id.clone(), owner, method: method.to_owned(), ..Environment::default() }
    }

    /// Takes the bundle, with the path and the hash of each of its files.
    pub fn set_bundle(&self, bundle: Arc<dyn Dataset>, files: impl Iterator<Item = (String, String)>) {
        let packages = files.filter(|(path, _)| !path.ends_with("/micromamba"));
        let lines = packages.map(|(path, hash)| match path.split_once("-0.editable-") {
            Some((release, _)) => format!("{}\n", release.rsplit_once('-').unwrap_or_default().0),
            None => format!("{path} {hash}\n"),
        });
        self.base.get_or_init(|| contents::digest_of(String::from_iter(lines).as_bytes()));
        self.bundle.get_or_init(|| bundle);
    }
}

fn once() -> Setup {
    Setup { once: true, ..Setup::default() }
}

impl Access {
    fn purpose_of(&self, environment: &Environment) -> Purpose {
        // An environment works only at the path at which it was installed.
        let digest = |id: &String| {
            contents::digest_of(spelled("conda (%, %, %)", &[&environment.owner, id, &self.setups.place]).0.as_bytes())
        };
        let family = digest(environment.base.get().unwrap_or(&environment.id));
        Purpose { family, version: digest(&environment.id), run: self.run.clone() }
    }

    /// Takes the directory of the environment, if it is ready.
    pub(super) fn ready_environment(&self, environment: &Environment) -> Option<Lease> {
        let mut purpose = self.purpose_of(environment);
        let mut table = self.setups.table();
        // The family is not known without the bundle, but the version implies it.
        purpose.family = table
            .dirs
            .iter()
            .find(|it| it.purpose.version == purpose.version && it.made().is_some())?
            .purpose
            .family
            .clone();
        let at = table.find(&once(), &purpose)?;
        table.dirs[at].made().map(|_| self.lease(&mut table.dirs[at], &purpose))
    }

    /// Like [`Access::take`].
    pub(crate) fn take_environment(
        &self,
        environment: &Environment,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<Lease>, Failure> {
        if let Some(lease) = locked(&environment.reserved).take() {
            return Ok(Some(lease));
        }
        self.take_for(&once(), self.purpose_of(environment), is_stopped)
    }

    pub(crate) fn installed(&self) -> Option<&Installed> {
        self.environment.as_ref()?.installed.get()
    }
}
