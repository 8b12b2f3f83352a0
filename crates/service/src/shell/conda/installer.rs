//! Runs the steps of `install.sh` for one environment, with the sandbox of its jobs and with limits of its own.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use mutirao_os::locked;
use mutirao_process::sandbox::{SandboxPolicy, SandboxViolation};
use mutirao_process::tree::{self, TreeExit, TreeOptions};
use mutirao_wire::conda::{BUNDLE, PYTHON_VERSION_FILE};
use mutirao_wire::quote;
use mutirao_wire::time::human_duration;
use serde_json::{Value, json};

use super::{InstallToken, PREFIX, activation, install_failure};
use crate::output::OutputTail;
use crate::setup::{POLL_INTERVAL, PackageArchive, PackageStore, SetupCache, SetupJobFiles, SetupLease};
use crate::shell::overuse::oom_reason;
use crate::shell::terminal::is_usable;
use crate::shell::with_setup::{unusable_dir, usable_python};
use crate::shell::{PreparedCommand, datasets, denial, describe_exit, exceeded_guest_limit};
use crate::{Failure, LocalDataset};

/// The longest environment path that fits into the placeholders of compiled packages.
const MAX_PREFIX_BYTES: usize = 255;

/// How many bytes of a failed installation's output are shown.
const SHOWN_BYTES: usize = 4096;

/// How long the compiler continues after the last job of its environment. It is the job's own program, so it must not
/// keep a lender's machine busy.
const COMPILE_GRACE: Duration = Duration::from_secs(120);

/// Compiling all of an environment takes long, so the worker does that for only one at a time.
static COMPILING: Mutex<()> = Mutex::new(());

pub(super) struct CondaInstaller {
    pub(super) prepared: PreparedCommand,
    pub(super) policy: Option<SandboxPolicy>,
    pub(super) download_variables: Vec<(String, OsString)>,
    pub(super) store: Option<PackageStore>,
    pub(super) archives: Arc<[PackageArchive]>,
    /// Whether the jobs keep the bytecode of the modules that they import. Otherwise it is made for them.
    pub(super) saves_bytecode: bool,
    /// Whether the last step has exceeded a limit of its sandbox.
    pub(super) has_exceeded_limit: bool,
    pub(super) setups: Arc<SetupCache>,
    pub(super) started_at: Instant,
    /// Whether the disk was full at some time during the last step. Programs may hide that a write has failed.
    pub(super) is_disk_full: bool,
    pub(super) options: TreeOptions,
    pub(super) time_limit: Duration,
    pub(super) token: Weak<InstallToken>,
}

impl CondaInstaller {
    /// Installs the environment and reports the outcome. Any bytecode of shared packages is made after that.
    pub(super) fn run(
        mut self,
        lease: SetupLease,
        bundle: Arc<dyn LocalDataset>,
        report: impl FnOnce(Result<Option<SetupLease>, Failure>),
    ) {
        let outcome = self.complete(lease, bundle);
        let shared = outcome.iter().flatten().find(|lease| lease.has_packages());
        let place = shared.and_then(|lease| Some((lease.name.clone(), crate::real_dir(&lease.dir()).ok()?)));
        report(outcome);
        if let Some((name, dir)) = place
            && let Err(error) = self.compile(&name, &dir)
        {
            log::debug!("cannot compile the modules in {}: {error}", dir.display());
        }
    }

    /// Jobs and the worker use the environment meanwhile, so a sandboxed compiler may write only to the store.
    fn compile(&mut self, name: &str, dir: &Path) -> io::Result<()> {
        let _compiling = (!self.saves_bytecode).then(|| locked(&COMPILING));
        self.started_at = Instant::now();
        if let Some((dirs, store)) = self.prepared.sandbox_dirs.as_mut().zip(self.store.as_ref()) {
            dirs.renew(&store.dir)?;
            dirs.spec.allow_read(dir);
        }
        self.prepared.set_dir(dir);
        self.prepared.command.env("STEP", "compile").env("COMPILE", if self.saves_bytecode { "" } else { "unshared" });
        let setups = Arc::clone(&self.setups);
        self.execute(&mut OutputTail::new(SHOWN_BYTES), || setups.is_unused_for(name, COMPILE_GRACE)).map(drop)
    }

    /// Installs the environment, unless that was done before a restart. Returns `None` if the installation was
    /// cancelled.
    fn complete(
        &mut self,
        mut lease: SetupLease,
        bundle: Arc<dyn LocalDataset>,
    ) -> Result<Option<SetupLease>, Failure> {
        let is_reusable = is_usable(&lease.dir().join(PREFIX));
        let is_done =
            is_reusable && (lease.is_current() || lease.is_untouched() && self.attempt(&lease, &bundle, true).is_ok());
        let mut outcome = if is_done { Ok(()) } else { self.attempt(&lease, &bundle, false) };
        if self.is_disk_full && self.setups.clear_caches() {
            outcome = self.attempt(&lease, &bundle, false);
        }
        // The user's other packages in the store count towards the sandbox's limit too.
        if self.has_exceeded_limit && self.store.take().is_some() {
            outcome = self.attempt(&lease, &bundle, false);
        }
        if outcome.is_err() && self.token.strong_count() == 0 {
            return Ok(None);
        }
        let outcome = outcome.and_then(|()| lease.store_violations(&self.prepared.violations).map_err(unusable_dir));
        lease.finish(outcome, &SetupJobFiles::default(), unusable_dir).map(|()| Some(lease))
    }

    /// Installs all packages or, with `is_edit`, only the editable ones. A failure leaves the directory empty.
    fn attempt(&mut self, lease: &SetupLease, bundle: &Arc<dyn LocalDataset>, is_edit: bool) -> Result<(), Failure> {
        lease.update(None, &SetupJobFiles::default(), is_edit).map_err(unusable_dir)?;
        let dir = crate::real_dir(&lease.dir()).map_err(unusable_dir)?;
        if dir.join(PREFIX).as_os_str().len() > MAX_PREFIX_BYTES {
            return Err(install_failure(format!(
                "the installation path would have more than {MAX_PREFIX_BYTES} bytes; give the worker a shorter \
                 --data-dir"
            )));
        }
        log::info!("{} an environment in {}", if is_edit { "updating" } else { "installing" }, dir.display());
        let mut work = || self.run_in(lease, &dir, is_edit).map(|()| Value::Null);
        let outcome = datasets::with_datasets_in(&dir, std::slice::from_ref(bundle), &mut work).map(drop);
        if outcome.is_err() {
            // Any leftovers are evicted like an unused directory.
            let _: io::Result<()> = lease.update(None, &SetupJobFiles::default(), false);
        }
        outcome
    }

    fn run_in(&mut self, lease: &SetupLease, dir: &Path, is_edit: bool) -> Result<(), Failure> {
        if let (Some(store), false) = (&self.store, is_edit) {
            store.provide(lease, &self.archives).map_err(unusable_dir)?;
        }
        self.prepared.set_dir(dir);
        if !self.saves_bytecode {
            self.prepared.command.env("COMPILE", if lease.has_packages() { "unshared" } else { "all" });
        }
        if is_edit {
            return self.step(dir, "update", None);
        }
        if let Ok(version) = activation::read_record(&dir.join(BUNDLE).join(PYTHON_VERSION_FILE)) {
            self.prepared.command.env("BASE_PYTHON", usable_python(&version, "".as_ref(), self.policy.as_ref())?);
        }
        self.unpacking_step(lease, dir, "link")?;
        // Run each script as a separate command, so that a sandbox denial can be attributed to it.
        for archive in activation::read_record(&dir.join("post-link")).map_err(unusable_dir)?.lines() {
            self.step(dir, "post_link", Some(archive))?;
        }
        self.unpacking_step(lease, dir, "finish")?;
        // The scripts of a conda package may edit the files of others.
        if dir.join(PREFIX).join("conda-meta").exists() {
            lease.suspect_others();
        }
        activation::read(dir).map(drop).map_err(|error| install_failure(format!("activation failed: {error}")))
    }

    fn unpacking_step(&mut self, lease: &SetupLease, dir: &Path, step: &str) -> Result<(), Failure> {
        self.step(dir, step, None)?;
        self.store.iter().try_for_each(|store| store.record_new(lease)).map_err(unusable_dir)
    }

    /// Runs one step of `install.sh`. `archive` names the package of a post-link script.
    fn step(&mut self, dir: &Path, step: &str, archive: Option<&str>) -> Result<(), Failure> {
        if let Some(dirs) = &mut self.prepared.sandbox_dirs {
            dirs.renew(dir).map_err(install_failure)?;
            dirs.spec.writable.extend(self.store.iter().map(|store| store.dir.clone()));
        }
        let command = self.prepared.command.env("STEP", step).env("ARCHIVE", archive.unwrap_or_default());
        for (name, value) in &self.download_variables {
            match archive {
                Some(_) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let mut printed = OutputTail::new(SHOWN_BYTES);
        let token = self.token.clone();
        let end = self.execute(&mut printed, || token.strong_count() == 0);
        let end = end.map_err(|error| install_failure(format!("cannot start bash: {error}")))?;
        let exceeded =
            exceeded_guest_limit(&end, self.prepared.sandbox()).or_else(|| oom_reason(&end, self.prepared.sandbox()));
        self.is_disk_full |= self.setups.is_disk_full();
        self.has_exceeded_limit = end.exceeded_limit.is_some();
        // Record sandbox violations only for post-link scripts, which may silently ignore a denied access. The
        // installers probe many files harmlessly, and fail if a denial matters.
        if archive.is_some() {
            self.prepared.violations.extend_from_slice(&end.violations);
        }
        let denial = match end.violations.iter().find(|violation| matches!(violation, SandboxViolation::Network(_))) {
            Some(violation) if archive.is_some() => Some(format!("it needs the network, but the sandbox {violation}")),
            _ => denial::explain(end.denied.as_deref(), &end.violations, false),
        };
        let why = match (exceeded.or(denial), end.status) {
            _ if self.is_disk_full => "the worker does not have enough disk space".to_owned(),
            (Some(why), _) => why,
            _ if end.stopped => format!("timed out after {}", human_duration(self.time_limit)),
            (None, Some(status)) if status.success() => return Ok(()),
            (None, status) => status.map_or_else(|| "the installer was killed".to_owned(), describe_exit),
        };
        let culprit = archive.and_then(|archive| archive.rsplitn(3, '-').last());
        let culprit = culprit.map(|name| format!("the post-link script of {} failed: ", quote(name, 100)));
        Err(install_failure(culprit.unwrap_or_default() + &why).with(json!({"STDOUT": "", "STDERR": printed.text()})))
    }

    fn execute(&mut self, printed: &mut OutputTail, is_unwanted: impl Fn() -> bool) -> io::Result<TreeExit> {
        let (stdout, stdout_writer) = tree::pipe()?;
        let (stderr, stderr_writer) = tree::pipe()?;
        let streams = [None, Some(stdout_writer.into()), Some(stderr_writer.into())];
        let (tree, waiter) = self.prepared.spawn(streams, self.options)?;
        self.is_disk_full = false;
        waiter.communicate(None, [stdout, stderr], |output| {
            if let Some((_, bytes)) = output {
                printed.push(bytes);
            }
            self.is_disk_full |= self.setups.is_disk_full();
            if self.is_disk_full || is_unwanted() || self.started_at.elapsed() > self.time_limit {
                tree.stop(Duration::ZERO);
            }
            Some(Instant::now() + POLL_INTERVAL)
        })
    }
}
