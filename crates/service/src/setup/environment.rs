//! Caches a job's conda environment like a setup, keyed only by its package bundle and the job's owner. Bundles that
//! differ only in their editable packages belong to the same family, so they can reuse each other's directories.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use mutirao_wire::conda::{BUNDLE, CondaEnvironment, PROJECTS};
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::stable_text::format_stable;

use super::{PackageArchive, SetupAccess, SetupKey, SetupLease, contents, locked};
use crate::{Failure, LocalDataset};

/// The conda environment of one job.
#[derive(Default)]
pub struct JobCondaEnv {
    pub(super) id: String,
    pub(crate) owner: String,
    /// The `shell` method whose sandbox policy applies to the installation.
    pub(crate) method: String,
    /// The bundle of packages. Set when the inputs have arrived.
    pub(crate) bundle: OnceLock<Arc<dyn LocalDataset>>,
    /// The packages in it that other environments may have too.
    pub(crate) archives: OnceLock<Arc<[PackageArchive]>>,
    /// A digest of the bundle that includes editable projects and launchers by name only, so that editing them does not
    /// change it.
    base: OnceLock<String>,
    /// Keeps an existing installation from being evicted until the job runs. It is set if the job relies on that
    /// installation and has skipped fetching its inputs.
    pub(super) reserved: Mutex<Option<SetupLease>>,
    /// The installation. Set before any command of the job starts.
    pub(crate) installed: OnceLock<CondaInstallation>,
}

/// The installation that a job uses.
pub(crate) struct CondaInstallation {
    /// The installation's directory, from [`SetupLease::dir`].
    pub(crate) dir: PathBuf,
    pub(crate) number: u64,
    /// The package store, if the installation may have links into it.
    pub(crate) store: Option<PathBuf>,
    /// The sandbox violations of the post-link scripts.
    pub(crate) violations: Vec<mutirao_process::sandbox::SandboxViolation>,
    pub(crate) products: Arc<super::SetupProducts>,
}

impl fmt::Debug for JobCondaEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

impl JobCondaEnv {
    /// Creates an environment that is not installed yet. For `owner`, see [`SetupAccess::owner`].
    pub fn new(conda: &CondaEnvironment, method: &str, owner: String) -> JobCondaEnv {
        JobCondaEnv { id: conda.id.clone(), owner, method: method.to_owned(), ..JobCondaEnv::default() }
    }

    /// Sets the package bundle. `files` gives the path and hash of each of its files.
    pub fn set_bundle(&self, bundle: Arc<dyn LocalDataset>, files: impl Iterator<Item = (String, String)>) {
        let files = Vec::from_iter(files);
        self.archives.get_or_init(|| files.iter().filter_map(|(path, hash)| archive_at(path, hash)).collect());
        let projects = format!("{BUNDLE}/{PROJECTS}/");
        let packages =
            files.into_iter().filter(|(path, _)| !path.ends_with("/micromamba") && !path.starts_with(&projects));
        let lines = packages.map(|(path, hash)| match path.split_once("-0.editable-") {
            Some((release, _)) => format!("{}\n", release.rsplit_once('-').unwrap_or_default().0),
            None if path.starts_with(&format!("{BUNDLE}/launchers/")) => format!("{path}\n"),
            None => format!("{path} {hash}\n"),
        });
        self.base.get_or_init(|| contents::digest_of(String::from_iter(lines).as_bytes()));
        self.bundle.get_or_init(|| bundle);
    }
}

/// The file at this path in a bundle, if it holds a package that is not editable.
fn archive_at(path: &str, hash: &str) -> Option<PackageArchive> {
    let name = match Vec::from_iter(path.split('/'))[..] {
        [BUNDLE, "pkgs" | "wheels", name] | [BUNDLE, name @ "python.tar"] => name,
        _ => return None,
    };
    (!name.contains("-0.editable-")).then(|| PackageArchive { name: name.to_owned(), hash: hash.to_owned() })
}

fn run_once_spec() -> SetupSpec {
    SetupSpec { once: true, ..SetupSpec::default() }
}

impl SetupAccess {
    fn environment_key(&self, environment: &JobCondaEnv) -> SetupKey {
        // An environment works only at the path at which it was installed.
        let digest = |id: &String| {
            contents::digest_of(
                format_stable("conda (%, %, %)", &[&environment.owner, id, &self.setups.cache_dir]).0.as_bytes(),
            )
        };
        let family = digest(environment.base.get().unwrap_or(&environment.id));
        SetupKey { family, version: digest(&environment.id), run: self.run.clone() }
    }

    /// Leases the environment's directory if it is already installed.
    pub(super) fn ready_environment(&self, environment: &JobCondaEnv) -> Option<SetupLease> {
        let mut key = self.environment_key(environment);
        let mut table = self.setups.table();
        // `key.family` is derived from the bundle, which has not been fetched. Copy it from an installed directory with
        // the same `key.version`.
        key.family =
            table.dirs.iter().find(|it| it.key.version == key.version && it.products().is_some())?.key.family.clone();
        let at = table.find(&run_once_spec(), &key)?;
        table.dirs[at].products().map(|_| self.setups.lease(&mut table.dirs[at], &key))
    }

    /// Leases the environment's directory, like [`SetupAccess::acquire`].
    pub(crate) fn acquire_environment(
        &self,
        environment: &JobCondaEnv,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Option<SetupLease>, Failure> {
        if let Some(lease) = locked(&environment.reserved).take() {
            return Ok(Some(lease));
        }
        self.acquire_for(&run_once_spec(), self.environment_key(environment), is_stopped)
    }

    pub(crate) fn installed(&self) -> Option<&CondaInstallation> {
        self.environment.as_ref()?.installed.get()
    }
}
