//! Runs a job in its conda environment or venv, which is installed first unless the worker has it.
//!
//! An installation is independent of its job: it has its own thread and limits, and continues if the job is stopped.

pub(super) mod activation;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use mutirao_conventions::time_limits::max_setup_time;
use mutirao_process::sandbox::{SandboxPolicy, SandboxViolation};
use mutirao_process::tree::{self, TreeExit, TreeOptions};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::conda::{BUNDLE, PYTHON_VERSION_FILE};
use mutirao_wire::quote;
use mutirao_wire::time::human_duration;
use serde_json::{Value, json};

use super::overuse::oom_reason;
use super::terminal::is_usable;
use super::with_setup::{setup_failure, unusable_dir, usable_python};
use super::{
    PreparedCommand, SandboxDirs, ShellService, build_run_command, command_of, datasets, denial, describe_exit,
    exceeded_guest_limit, tree_options,
};
use crate::output::OutputTail;
use crate::setup::{
    ChangeCause, CondaInstallation, JobCondaEnv, POLL_INTERVAL, SetupAccess, SetupCache, SetupJobFiles, SetupLease,
};
use crate::{Context, Failure, LocalDataset};

/// The name of the environment's directory within its setup directory.
pub(super) const PREFIX: &str = "env";

/// The longest environment path that fits into the placeholders of compiled packages.
const MAX_PREFIX_BYTES: usize = 255;

/// The maximum number of installations that may continue without a slot after their jobs were stopped.
const MAX_BACKGROUND_INSTALLS: usize = 2;

/// How many bytes of a failed installation's output are shown.
const SHOWN_BYTES: usize = 4096;

/// The variables that post-link scripts inherit from the job, in both upper and lower case.
const DOWNLOAD_VARIABLES: &str =
    "HTTP_PROXY HTTPS_PROXY FTP_PROXY ALL_PROXY NO_PROXY SSL_CERT_FILE SSL_CERT_DIR CURL_CA_BUNDLE REQUESTS_CA_BUNDLE";

/// Keeps an installation alive. The installer holds a weak reference, and aborts if the token is dropped.
struct InstallToken;

/// The installations whose jobs were stopped.
#[derive(Default)]
pub(super) struct BackgroundInstalls(Mutex<Vec<Arc<InstallToken>>>);

impl BackgroundInstalls {
    fn keep_if_below_limit(&self, token: Arc<InstallToken>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| Arc::weak_count(other) > 0);
        if all.len() < MAX_BACKGROUND_INSTALLS {
            all.push(token);
        }
    }
}

fn setup_access(context: &Context) -> Option<&SetupAccess> {
    context.0.workspace.as_ref()?.setups.as_ref()
}

/// The job's installed conda environment. Available only inside [`ShellService::with_conda`].
pub(super) fn installed(context: &Context) -> Option<&CondaInstallation> {
    setup_access(context)?.installed()
}

fn install_failure(why: impl std::fmt::Display) -> Failure {
    setup_failure(format!("cannot install the job's environment: {why}"))
}

impl ShellService {
    /// Runs `work` with the job's conda environment [`installed`], if it has one.
    pub(super) fn with_conda(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
        work: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<Value, Failure> {
        if !spec.specifies_conda() {
            return work();
        }
        let Some(access @ SetupAccess { environment: Some(environment), .. }) = setup_access(context) else {
            return Err(Failure::refused("a command with `conda` must be a job with FILES, and `conda` needs an `id`"));
        };
        let try_command = || self.prepare_command(build_run_command(spec, context)?, method, spec, context);
        let lease = context.0.charge_to_setup(|| self.ensure_installed(access, environment, try_command, context))?;
        let lease = lease.ok_or_else(|| context.0.interruption())?;
        lease.touch();
        let products = lease.products.clone().expect("the installation has succeeded");
        environment.installed.get_or_init(|| CondaInstallation {
            dir: lease.dir(),
            number: lease.number,
            store: self.package_store(&environment.method, &lease),
            products,
            violations: lease.violations(),
        });
        let outcome = work();
        let Some(cause) = lease.environment_change() else { return outcome };
        if self.policy_for(method).is_some() {
            return Err(Failure::broken(format!(
                "the installed environment has changed during the job{}",
                lease.describe_change()
            )));
        }
        if cause == ChangeCause::AnyEnvironment || lease.stop_sharing() {
            return Err(Failure::broken(format!(
                "a job has changed the installed environment while several jobs used it{}; add missing packages to \
                 the environment before you submit",
                lease.describe_change()
            )));
        }
        outcome
    }

    /// The store for the installations of this method. Those in a sandbox share no files.
    fn package_store(&self, method: &str, lease: &SetupLease) -> Option<PathBuf> {
        if self.policy_for(method).is_some() { None } else { lease.setups.package_store().ok() }
    }

    /// Leases a directory with the environment, installing it if needed. Returns `None` if the job is stopped first.
    fn ensure_installed(
        &self,
        access: &SetupAccess,
        environment: &JobCondaEnv,
        try_command: impl FnOnce() -> Result<PreparedCommand, Failure>,
        context: &Context,
    ) -> Result<Option<SetupLease>, Failure> {
        let blame_setup = |_: &Failure| context.0.set_cause(Cause::SetupFailed);
        let lease = loop {
            match access.acquire_environment(environment, || context.is_stopped()).inspect_err(blame_setup)? {
                Some(lease) if lease.products.is_none() => break lease,
                // A sandboxed job cannot change the environment, but the owner or a cleanup program may have deleted
                // files.
                Some(lease) if lease.environment_change().is_some() => {}
                // The worker's Python was removed or upgraded, so a venv that was built on it must be built again.
                Some(lease) if !is_usable(&lease.dir().join(PREFIX)) => lease.mark_modified(),
                ready => return Ok(ready),
            }
        };
        // Check first that the job can run here (its directory may be missing, for example), to avoid a useless
        // installation.
        let job = try_command()?;
        let names = DOWNLOAD_VARIABLES.split(' ').flat_map(|name| [name.to_owned(), name.to_lowercase()]);
        let download_variables = names.filter_map(|name| job.variable(&name).map(|value| (name, value))).collect();
        let saves_bytecode = job.variable("PYTHONDONTWRITEBYTECODE").is_none_or(|value| value.is_empty());
        drop(job);
        // The bundle is missing if this attempt relied on an installation that has since changed. The next attempt
        // fetches it.
        let bundle =
            environment.bundle.get().ok_or_else(|| Failure::broken("the job's packages are missing on the worker"))?;
        self.install(lease, Arc::clone(bundle), download_variables, saves_bytecode, &environment.method, context)
            .inspect_err(blame_setup)
    }

    fn install(
        &self,
        lease: SetupLease,
        bundle: Arc<dyn LocalDataset>,
        download_variables: Vec<(String, OsString)>,
        saves_bytecode: bool,
        method: &str,
        context: &Context,
    ) -> Result<Option<SetupLease>, Failure> {
        let mut command = command_of("bash", &["-c", super::CONDA_INSTALLER]);
        for (name, _) in env::vars_os().filter(|(name, _)| name != "PATH" && name != "USER") {
            command.env_remove(name);
        }
        command.envs(self.package_store(method, &lease).map(|store| ("PACKAGES", store)));
        if !saves_bytecode || self.policy_for(method).is_some() {
            command.env("COMPILE", "1");
        }
        let sandbox_dirs =
            self.policy_for(method).map(|policy| SandboxDirs::detached(policy, method, &mut command, context));
        let prepared = PreparedCommand::new(command, sandbox_dirs.transpose().map_err(install_failure)?);
        let options = TreeOptions {
            memory: prepared.sandbox().map(|sandbox| sandbox.memory),
            ..tree_options(prepared.sandbox(), context)
        };
        let token = Arc::new(InstallToken);
        let time_limit = max_setup_time(context.0.run.timeout);
        let installation = CondaInstaller {
            prepared,
            policy: self.policy_for(method).cloned(),
            download_variables,
            setups: Arc::clone(&lease.setups),
            started_at: Instant::now(),
            is_disk_full: false,
            options,
            time_limit,
            token: Arc::downgrade(&token),
        };
        let (sender, ended) = mpsc::channel();
        let install = move || drop(sender.send(installation.complete(lease, bundle)));
        thread::Builder::new().name("conda".into()).spawn(install).map_err(install_failure)?;
        while !context.is_stopped() {
            match ended.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                outcome => return outcome.map_err(install_failure)?,
            }
        }
        self.background_installs.keep_if_below_limit(token);
        Ok(None)
    }
}

struct CondaInstaller {
    prepared: PreparedCommand,
    policy: Option<SandboxPolicy>,
    download_variables: Vec<(String, OsString)>,
    setups: Arc<SetupCache>,
    started_at: Instant,
    /// Whether the disk was full at some time during the last step. Programs may hide that a write has failed.
    is_disk_full: bool,
    options: TreeOptions,
    time_limit: Duration,
    token: Weak<InstallToken>,
}

impl CondaInstaller {
    /// Installs the environment, unless that was done before a restart. Returns `None` if the installation was
    /// cancelled.
    fn complete(mut self, mut lease: SetupLease, bundle: Arc<dyn LocalDataset>) -> Result<Option<SetupLease>, Failure> {
        let is_reusable = is_usable(&lease.dir().join(PREFIX));
        let is_done =
            is_reusable && (lease.is_current() || lease.is_untouched() && self.attempt(&lease, &bundle, true).is_ok());
        let mut outcome = if is_done { Ok(()) } else { self.attempt(&lease, &bundle, false) };
        if self.is_disk_full && self.setups.clear_caches() {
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
        let mut work = || self.run_in(&dir, is_edit).map(|()| Value::Null);
        let outcome = datasets::with_datasets_in(&dir, std::slice::from_ref(bundle), &mut work).map(drop);
        if outcome.is_err() {
            // Any leftovers are evicted like an unused directory.
            let _: io::Result<()> = lease.update(None, &SetupJobFiles::default(), false);
        }
        outcome
    }

    fn run_in(&mut self, dir: &Path, is_edit: bool) -> Result<(), Failure> {
        self.prepared.set_dir(dir);
        if is_edit {
            return self.step(dir, "update", None);
        }
        if let Ok(version) = activation::read_record(&dir.join(BUNDLE).join(PYTHON_VERSION_FILE)) {
            self.prepared.command.env("BASE_PYTHON", usable_python(&version, "".as_ref(), self.policy.as_ref())?);
        }
        self.step(dir, "link", None)?;
        // Run each script as a separate command, so that a sandbox denial can be attributed to it.
        for archive in activation::read_record(&dir.join("post-link")).map_err(unusable_dir)?.lines() {
            self.step(dir, "post_link", Some(archive))?;
        }
        self.step(dir, "finish", None)?;
        activation::read(dir).map(drop).map_err(|error| install_failure(format!("activation failed: {error}")))
    }

    /// Runs one step of `install.sh`. `archive` names the package of a post-link script.
    fn step(&mut self, dir: &Path, step: &str, archive: Option<&str>) -> Result<(), Failure> {
        self.prepared
            .sandbox_dirs
            .iter_mut()
            .try_for_each(|sandbox_dirs| sandbox_dirs.renew(dir))
            .map_err(install_failure)?;
        let command = self.prepared.command.env("STEP", step).env("ARCHIVE", archive.unwrap_or_default());
        for (name, value) in &self.download_variables {
            match archive {
                Some(_) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let mut printed = OutputTail::new(SHOWN_BYTES);
        let end = self.execute(&mut printed).map_err(|error| install_failure(format!("cannot start bash: {error}")))?;
        let exceeded =
            exceeded_guest_limit(&end, self.prepared.sandbox()).or_else(|| oom_reason(&end, self.prepared.sandbox()));
        self.is_disk_full |= self.setups.is_disk_full();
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

    fn execute(&mut self, printed: &mut OutputTail) -> io::Result<TreeExit> {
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
            if self.is_disk_full || self.token.strong_count() == 0 || self.started_at.elapsed() > self.time_limit {
                tree.stop(Duration::ZERO);
            }
            Some(Instant::now() + POLL_INTERVAL)
        })
    }
}
