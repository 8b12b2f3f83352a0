//! Runs a job in its conda environment or venv, which is installed first unless the worker has it.
//!
//! An installation is independent of its job: it has its own thread and limits, and continues if the job is stopped.

pub(super) mod activation;
mod installer;

use std::ffi::OsString;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use std::{env, thread};

use mutirao_conventions::time_limits::max_setup_time;
use mutirao_process::tree::TreeOptions;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use serde_json::Value;

use self::installer::CondaInstaller;
use super::terminal::is_usable;
use super::with_setup::setup_failure;
use super::{PreparedCommand, SandboxDirs, ShellService, build_run_command, command_of, tree_options};
use crate::setup::{ChangeCause, CondaInstallation, JobCondaEnv, POLL_INTERVAL, PackageStore, SetupAccess, SetupLease};
use crate::{Context, Failure, LocalDataset};

/// The name of the environment's directory within its setup directory.
pub(super) const PREFIX: &str = "env";

/// The maximum number of installations that may continue without a slot after their jobs were stopped.
const MAX_BACKGROUND_INSTALLS: usize = 2;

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
            store: self.package_store(environment, &lease).map(|store| store.dir),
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

    /// The store for this environment's packages.
    fn package_store(&self, environment: &JobCondaEnv, lease: &SetupLease) -> Option<PackageStore> {
        lease.setups.package_store(self.policy_for(&environment.method).map(|_| &*environment.owner)).ok()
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
        let saves_bytecode = job.variable("PYTHONDONTWRITEBYTECODE").is_none_or(|value| value.is_empty())
            && self.policy_for(&environment.method).is_none()
            && access.spec.resident.is_none();
        drop(job);
        // The bundle is missing if this attempt relied on an installation that has since changed. The next attempt
        // fetches it.
        let bundle =
            environment.bundle.get().ok_or_else(|| Failure::broken("the job's packages are missing on the worker"))?;
        self.install(lease, Arc::clone(bundle), download_variables, saves_bytecode, environment, context)
            .inspect_err(blame_setup)
    }

    fn install(
        &self,
        lease: SetupLease,
        bundle: Arc<dyn LocalDataset>,
        download_variables: Vec<(String, OsString)>,
        saves_bytecode: bool,
        environment: &JobCondaEnv,
        context: &Context,
    ) -> Result<Option<SetupLease>, Failure> {
        let method = &environment.method;
        let mut command = command_of("bash", &["-c", super::CONDA_INSTALLER]);
        for (name, _) in env::vars_os().filter(|(name, _)| name != "PATH" && name != "USER") {
            command.env_remove(name);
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
            store: self.package_store(environment, &lease),
            archives: environment.archives.get().cloned().unwrap_or_default(),
            saves_bytecode,
            has_exceeded_limit: false,
            setups: Arc::clone(&lease.setups),
            started_at: Instant::now(),
            is_disk_full: false,
            options,
            time_limit,
            token: Arc::downgrade(&token),
        };
        let (sender, ended) = mpsc::channel();
        let install = move || installation.run(lease, bundle, |outcome| drop(sender.send(outcome)));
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
