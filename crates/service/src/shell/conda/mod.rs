//! Runs a job in its conda environment, which is installed first unless the worker has it.
//!
//! An installation belongs to no job. It has a thread and limits of its own, and goes on when its job is stopped.

pub(super) mod activation;

use std::ffi::OsString;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use mutirao_process::confine::Doubt;
use mutirao_process::tree::{self, End, Rules, Tree};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::quote;
use mutirao_wire::setup::time_limit;
use mutirao_wire::time::spoken;
use serde_json::{Value, json};

use super::overuse::oom_reason;
use super::prepared::{failed, unusable};
use super::{Shell, Start, Stay, command_of, datasets, denial, guest_limit_passed, process_for, rules_for, said};
use crate::output::Tail;
use crate::running::Why;
use crate::setup::{Access, Environment, Given, Installed, LOOK_AGAIN, Lease, Setups};
use crate::{Context, Dataset, Failure};

/// The environment, in the directory of its setup.
const PREFIX: &str = "env";

/// Compiled packages have only this much room for the path of their environment.
const MAX_PREFIX_BYTES: usize = 255;

/// The most installations that go on without their jobs, and so without a slot.
const MAX_UNATTENDED: usize = 2;

/// So much of the output of a failed installation is shown.
const SHOWN_BYTES: usize = 4096;

/// Post-link scripts get these variables as the job has them, in upper and in lower case.
const FOR_DOWNLOADS: &str =
    "HTTP_PROXY HTTPS_PROXY FTP_PROXY ALL_PROXY NO_PROXY SSL_CERT_FILE SSL_CERT_DIR CURL_CA_BUNDLE REQUESTS_CA_BUNDLE";

/// An installation has a weak reference to this while it runs, and ends early if this is dropped.
struct Wanted;

/// The installations whose jobs were stopped.
#[derive(Default)]
pub(super) struct Unattended(Mutex<Vec<Arc<Wanted>>>);

impl Unattended {
    fn keep_if_there_is_room(&self, wanted: Arc<Wanted>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| Arc::weak_count(other) > 0);
        if all.len() < MAX_UNATTENDED {
            all.push(wanted);
        }
    }
}

fn access_of(context: &Context) -> Option<&Access> {
    context.0.workspace.as_ref()?.setups.as_ref()
}

/// The environment of a job, during [`Shell::with_conda`].
pub(super) fn installed(context: &Context) -> Option<&Installed> {
    access_of(context)?.installed()
}

fn not_installed(why: impl std::fmt::Display) -> Failure {
    failed(format!("cannot install the conda environment: {why}"))
}

impl Shell {
    /// Does the work of a job while its environment is [`installed`], if it has one.
    pub(super) fn with_conda(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
        work: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<Value, Failure> {
        if !spec.states_conda() {
            return work();
        }
        let Some(access @ Access { environment: Some(environment), .. }) = access_of(context) else {
            return Err(Failure::refused("a command with `conda` must be a job with FILES, and `conda` needs an `id`"));
        };
        let try_command = || self.equip(process_for(spec, context)?, method, spec, context);
        let lease = context.0.in_time_of_setup(|| self.provide(access, environment, try_command, context))?;
        let lease = lease.ok_or_else(|| context.0.stopped(context.0.why().unwrap_or(Why::Stopped)))?;
        lease.note_use();
        let made = lease.made.clone().expect("the installation has succeeded");
        environment.installed.get_or_init(|| Installed {
            dir: lease.dir(),
            number: lease.number,
            made,
            doubts: lease.doubts(),
        });
        let outcome = work();
        let is_spoiled = lease.is_spoiled(false);
        if is_spoiled && self.terms(method).is_some() {
            return Err(Failure::broken(format!("the conda environment has changed during the job{}", lease.change())));
        }
        if is_spoiled && lease.stop_sharing() {
            return Err(Failure::broken(format!(
                "a job has changed the conda environment while several jobs used it{}; add what is missing to the file \
                 of the environment",
                lease.change()
            )));
        }
        outcome
    }

    /// Returns a directory with the environment. `None` if the job is stopped before that.
    fn provide(
        &self,
        access: &Access,
        environment: &Environment,
        try_command: impl FnOnce() -> Result<Start, Failure>,
        context: &Context,
    ) -> Result<Option<Lease>, Failure> {
        let blame_setup = |_: &Failure| context.0.fails(Cause::SetupFailed);
        let lease = loop {
            match access.take_environment(environment, || context.is_stopped()).inspect_err(blame_setup)? {
                Some(lease) if lease.made.is_none() => break lease,
                // No confined job can change it, but the owner or a cleanup program may have deleted files.
                Some(lease) if lease.is_spoiled(false) => {}
                ready => return Ok(ready),
            }
        };
        // Nothing is installed for a job that cannot run here, for example because of its directory.
        let job = try_command()?;
        let names = FOR_DOWNLOADS.split(' ').flat_map(|name| [name.to_owned(), name.to_lowercase()]);
        let for_downloads = names.filter_map(|name| job.variable(&name).map(|value| (name, value))).collect();
        drop(job);
        // If this attempt has relied on an installation that has changed since, the next one fetches the bundle.
        let bundle = environment.bundle.get().ok_or_else(|| Failure::broken("the job lacks its conda packages"))?;
        self.install(lease, Arc::clone(bundle), for_downloads, &environment.method, context).inspect_err(blame_setup)
    }

    fn install(
        &self,
        lease: Lease,
        bundle: Arc<dyn Dataset>,
        for_downloads: Vec<(String, OsString)>,
        method: &str,
        context: &Context,
    ) -> Result<Option<Lease>, Failure> {
        let mut command = command_of("bash", &["-c", super::CONDA_INSTALLER]);
        for (name, _) in env::vars_os().filter(|(name, _)| name != "PATH" && name != "USER") {
            command.env_remove(name);
        }
        let stay = self.terms(method).map(|terms| Stay::apart(terms, method, &mut command, context));
        let start = Start::new(command, stay.transpose().map_err(not_installed)?);
        let rules = Rules { memory: start.cell().map(|cell| cell.memory), ..rules_for(start.cell(), context) };
        let wanted = Arc::new(Wanted);
        let time_limit = time_limit(context.0.run.timeout);
        let installation = Installation {
            start,
            for_downloads,
            setups: Arc::clone(&lease.setups),
            begun: Instant::now(),
            lacks_room: false,
            rules,
            time_limit,
            wanted: Arc::downgrade(&wanted),
        };
        let (tell, ended) = mpsc::channel();
        let install = move || drop(tell.send(installation.complete(lease, bundle)));
        thread::Builder::new().name("conda".into()).spawn(install).map_err(not_installed)?;
        while !context.is_stopped() {
            match ended.recv_timeout(LOOK_AGAIN) {
                Err(RecvTimeoutError::Timeout) => {}
                outcome => return outcome.map_err(not_installed)?,
            }
        }
        self.unattended.keep_if_there_is_room(wanted);
        Ok(None)
    }
}

struct Installation {
    start: Start,
    for_downloads: Vec<(String, OsString)>,
    setups: Arc<Setups>,
    begun: Instant,
    /// Whether the disk was full at some time during the last step. Programs may hide that a write has failed.
    lacks_room: bool,
    rules: Rules,
    time_limit: Duration,
    wanted: Weak<Wanted>,
}

impl Installation {
    /// Installs, unless that was done before a restart. `None` if it is not wanted any more.
    fn complete(mut self, mut lease: Lease, bundle: Arc<dyn Dataset>) -> Result<Option<Lease>, Failure> {
        let is_done = lease.is_current() || lease.is_untouched() && self.attempt(&lease, &bundle, true).is_ok();
        let mut outcome = if is_done { Ok(()) } else { self.attempt(&lease, &bundle, false) };
        if self.lacks_room && self.setups.clear_caches() {
            outcome = self.attempt(&lease, &bundle, false);
        }
        if outcome.is_err() && self.wanted.strong_count() == 0 {
            return Ok(None);
        }
        let outcome = outcome.and_then(|()| lease.keep_doubts(&self.start.doubts).map_err(unusable));
        lease.conclude(outcome, &Given::default(), unusable).map(|()| Some(lease))
    }

    /// Installs everything, or after an edit only the editable wheels. A failure leaves the directory empty.
    fn attempt(&mut self, lease: &Lease, bundle: &Arc<dyn Dataset>, is_edit: bool) -> Result<(), Failure> {
        lease.update(None, &Given::default(), is_edit).map_err(unusable)?;
        let dir = crate::real_dir(&lease.dir()).map_err(unusable)?;
        if dir.join(PREFIX).as_os_str().len() > MAX_PREFIX_BYTES {
            return Err(not_installed(format!(
                "its path would have more than {MAX_PREFIX_BYTES} bytes; give the worker a shorter --data-dir"
            )));
        }
        log::info!("{} a conda environment in {}", if is_edit { "updating" } else { "installing" }, dir.display());
        let mut work = || self.run_in(&dir, is_edit).map(|()| Value::Null);
        let outcome = datasets::shown_in(&dir, std::slice::from_ref(bundle), &mut work).map(drop);
        if outcome.is_err() {
            // What stays is evicted like any unused directory.
            let _: io::Result<()> = lease.update(None, &Given::default(), false);
        }
        outcome
    }

    fn run_in(&mut self, dir: &Path, is_edit: bool) -> Result<(), Failure> {
        self.start.move_to(dir);
        if is_edit {
            return self.step(dir, "update", None);
        }
        self.step(dir, "link", None)?;
        // Each script is a command of its own, so that the sandbox tells which one it has denied something.
        for archive in activation::read_record(&dir.join("post-link")).map_err(unusable)?.lines() {
            self.step(dir, "post_link", Some(archive))?;
        }
        self.step(dir, "finish", None)?;
        activation::read(dir).map(drop).map_err(|error| not_installed(format!("its activation has failed: {error}")))
    }

    /// Runs one step of `install.sh`. `archive` names the package of a post-link script.
    fn step(&mut self, dir: &Path, step: &str, archive: Option<&str>) -> Result<(), Failure> {
        self.start.stay.iter_mut().try_for_each(|stay| stay.renew(dir)).map_err(not_installed)?;
        let command = self.start.command.env("STEP", step).env("ARCHIVE", archive.unwrap_or_default());
        for (name, value) in &self.for_downloads {
            match archive {
                Some(_) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let mut printed = Tail::new(SHOWN_BYTES);
        let end = self.execute(&mut printed).map_err(|error| not_installed(format!("cannot start bash: {error}")))?;
        let breach = guest_limit_passed(&end, self.start.cell()).or_else(|| oom_reason(&end, self.start.cell()));
        self.lacks_room |= self.setups.is_disk_full();
        // The installers probe many files, and report what they miss. A script may go on without it.
        if archive.is_some() {
            self.start.doubts.extend_from_slice(&end.doubts);
        }
        let denial = match end.doubts.iter().find(|doubt| matches!(doubt, Doubt::Network(_))) {
            Some(doubt) if archive.is_some() => Some(format!("it needs the network, and the sandbox {doubt}")),
            _ => denial::explain(end.denied.as_deref(), &end.doubts, false),
        };
        let why = match (breach.or(denial), end.status) {
            _ if self.lacks_room => "the disk of the worker has no room for it".to_owned(),
            (Some(why), _) => why,
            _ if end.stopped => format!("it has not ended within {}", spoken(self.time_limit)),
            (None, Some(status)) if status.success() => return Ok(()),
            (None, status) => status.map_or_else(|| "it was killed".to_owned(), said),
        };
        let culprit = archive.and_then(|archive| archive.rsplitn(3, '-').last());
        let culprit = culprit.map(|name| format!("the post-link script of {} has failed: ", quote(name, 100)));
        Err(not_installed(culprit.unwrap_or_default() + &why).with(json!({"STDOUT": "", "STDERR": printed.text()})))
    }

    fn execute(&mut self, printed: &mut Tail) -> io::Result<End> {
        let (stdout, stdout_writer) = tree::pipe()?;
        let (stderr, stderr_writer) = tree::pipe()?;
        let streams = [None, Some(stdout_writer.into()), Some(stderr_writer.into())];
        #[cfg(unix)]
        let (tree, ending) = Tree::spawn_in(self.start.cell(), &self.start.command, streams, self.rules)?;
        #[cfg(windows)]
        let (tree, ending) = Tree::spawn(&self.start.command, streams, self.rules)?;
        self.lacks_room = false;
        ending.follow(None, [stdout, stderr], |output| {
            if let Some((_, bytes)) = output {
                printed.push(bytes);
            }
            self.lacks_room |= self.setups.is_disk_full();
            if self.lacks_room || self.wanted.strong_count() == 0 || self.begun.elapsed() > self.time_limit {
                tree.stop(Duration::ZERO);
            }
            Some(Instant::now() + LOOK_AGAIN)
        })
    }
}
