//! The files of a run on the disk of its worker. The event loop fetches the inputs and delivers the outputs.

use std::fs::{DirBuilder, File};
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mutirao_wire::Json;
use mutirao_wire::checkpoint::{Unkept, time_to_stop};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::OUTPUT_FILE;
use mutirao_wire::terminal::Variables;

use super::STOP_GRACE;
use super::checkpoint::Checkpoint;

/// Where a service finds and leaves the files of a job. All paths are absolute.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobFiles {
    /// Holds the inputs. Each file that the service creates or changes in it or below it is an output.
    pub dir: PathBuf,
    /// The input named `stdin`, or else the only one. The file of the parameters does not count.
    pub input: Option<PathBuf>,
    /// Where to write the output, if there is only one.
    pub output: PathBuf,
}

impl JobFiles {
    /// The paths with the names under which programs and commands get them.
    pub(super) fn named(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let input = self.input.as_deref().map(|path| ("INPUT", path));
        [("FILES", &*self.dir), ("OUTPUT", &*self.output)].into_iter().chain(input)
    }
}

/// A dataset that was sent with a job. Its worker has all its files.
pub trait Dataset: std::fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// Fails if one of its files has been changed.
    fn check(&self) -> io::Result<()>;
    /// Puts it into `dir` for the time of `work`. Fails without that work if it cannot, and afterwards if it was changed.
    /// An error of the kind `InvalidInput` would come again in another attempt.
    fn show_in(&self, dir: &Path, work: &mut dyn FnMut()) -> io::Result<()>;
}

/// The directory of one run. It is created when it is first needed.
#[derive(Debug)]
pub struct Workspace {
    /// Holds [`JobFiles::dir`], and what is too long for the result.
    #[doc(hidden)]
    pub root: PathBuf,
    /// The size of the largest file that the master takes.
    pub(super) max_bytes: u64,
    /// How much of the time limit the inputs have taken to arrive.
    #[doc(hidden)]
    pub time_spent: OnceLock<Duration>,
    files: OnceLock<JobFiles>,
    /// They are in [`JobFiles::dir`] only while the command runs.
    #[doc(hidden)]
    pub datasets: OnceLock<Vec<Arc<dyn Dataset>>>,
    has_spilled: AtomicBool,
    #[doc(hidden)]
    pub checkpoint: Option<Arc<Checkpoint>>,
    /// If the run goes on from a checkpoint: what earlier attempts have written outside it.
    #[doc(hidden)]
    pub unkept: OnceLock<Unkept>,
    /// The `PARAMS` of the order, and their parsed form. That is empty for other services than `shell`.
    #[doc(hidden)]
    pub command: Option<(Json, Arc<CommandSpec>)>,
    /// Whether the job belongs to another master, which has borrowed the slot.
    #[doc(hidden)]
    pub is_guest: bool,
    /// For a command with a setup.
    #[doc(hidden)]
    pub setups: Option<super::setup::Access>,
    /// Asks whether a command may still begin.
    pub(super) permit: OnceLock<Request<Result<(), crate::Failure>>>,
    pub(super) variables: OnceLock<Request<io::Result<Variables>>>,
    /// The time between TERM and KILL, and the time from the request to stop until KILL.
    pub(super) grace: Duration,
    pub(super) time_to_stop: Duration,
}

/// A request to the master of a run.
pub(super) struct Request<T>(pub(super) AssertUnwindSafe<Box<dyn Fn() -> T + Send + Sync>>);

impl<T> std::fmt::Debug for Request<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Request")
    }
}

impl Workspace {
    #[doc(hidden)]
    pub fn new(root: PathBuf, max_bytes: u64) -> Workspace {
        Workspace {
            root,
            max_bytes,
            time_spent: OnceLock::new(),
            files: OnceLock::new(),
            datasets: OnceLock::new(),
            has_spilled: AtomicBool::new(false),
            checkpoint: None,
            unkept: OnceLock::new(),
            command: None,
            is_guest: false,
            setups: None,
            permit: OnceLock::new(),
            variables: OnceLock::new(),
            grace: STOP_GRACE,
            time_to_stop: STOP_GRACE,
        }
    }

    /// Gives a command the time after TERM that it has `asked` for, within the `limit` of this worker for a whole stop.
    /// `checkpoint` has paths in [`JobFiles::dir`].
    #[doc(hidden)]
    pub fn set_stop(&mut self, asked: Duration, limit: Duration, checkpoint: Option<Vec<PathBuf>>) {
        self.grace = asked.min(limit);
        self.time_to_stop = time_to_stop(asked, checkpoint.is_some()).min(limit);
        self.checkpoint = checkpoint.map(|paths| Arc::new(Checkpoint::new(self.dir(), paths)));
    }

    #[doc(hidden)]
    pub fn dir(&self) -> PathBuf {
        self.root.join("files")
    }

    /// The conda environment of the command, if it has one.
    #[doc(hidden)]
    pub fn environment(&self) -> Option<&super::setup::Environment> {
        self.setups.as_ref()?.environment.as_ref()
    }

    /// Says how the command gets the variables of `--inherit-env`.
    #[doc(hidden)]
    pub fn fetch_variables_with(&self, fetch: impl Fn() -> io::Result<Variables> + Send + Sync + 'static) {
        self.variables.get_or_init(|| Request(AssertUnwindSafe(Box::new(fetch))));
    }

    /// Lets the command begin only if `ask` succeeds after its setup.
    #[doc(hidden)]
    pub fn ask_before_command(&self, ask: impl Fn() -> Result<(), crate::Failure> + Send + Sync + 'static) {
        self.permit.get_or_init(|| Request(AssertUnwindSafe(Box::new(ask))));
    }

    /// Notes that the inputs have arrived. `input`: the name of [`JobFiles::input`].
    #[doc(hidden)]
    pub fn set_inputs(&self, input: Option<&Path>) {
        self.checkpoint.iter().for_each(|checkpoint| checkpoint.begin());
        let dir = self.dir();
        // The output of one job may be the input of the next, and must not be overwritten while it is read.
        let is_taken = dir.join(OUTPUT_FILE).symlink_metadata().is_ok();
        let output = if is_taken { &self.root } else { &dir }.join(OUTPUT_FILE);
        self.files.get_or_init(|| JobFiles { input: input.map(|name| dir.join(name)), dir, output });
    }

    /// `None` if the run only keeps long output.
    #[doc(hidden)]
    pub fn files(&self) -> Option<&JobFiles> {
        self.files.get()
    }

    /// Whether there may be outputs.
    #[doc(hidden)]
    pub fn is_used(&self) -> bool {
        self.files().is_some() || self.has_spilled.load(Ordering::SeqCst)
    }

    /// Creates the file for something that is too long for the result, such as all that a command prints on a stream.
    pub(super) fn create_beside(&self, name: &str) -> io::Result<File> {
        self.has_spilled.store(true, Ordering::SeqCst);
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&self.root)?;
        File::create(self.root.join(name))
    }
}
