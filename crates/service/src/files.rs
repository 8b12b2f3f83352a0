//! A run's workspace: its input and output files on the worker's disk. The event loop downloads the inputs and uploads
//! the outputs.

use std::fs::{DirBuilder, File};
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use mutirao_conventions::time_limits::max_stop_time;
use mutirao_wire::Json;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::OUTPUT_FILE;
use mutirao_wire::terminal::InheritedVariables;

use super::STOP_GRACE;
use super::checkpoint::Checkpoint;
use super::shell::JobPlaces;

/// The locations of a job's input and output files. All paths are absolute.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobFiles {
    /// Holds the inputs. Each file that the service creates or changes in it or below it is an output.
    pub dir: PathBuf,
    /// The input named `stdin`, or else the job's only input, not counting the parameters file.
    pub input: Option<PathBuf>,
    /// Where to write the output, if there is only one.
    pub output: PathBuf,
}

impl JobFiles {
    /// Each path with the name under which it is passed to programs and commands.
    pub(super) fn named(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let input = self.input.as_deref().map(|path| ("INPUT", path));
        [("FILES", &*self.dir), ("OUTPUT", &*self.output)].into_iter().chain(input)
    }
}

/// What a run knows about its project, besides the member of its `PARAMS`. Paths are relative to [`JobFiles::dir`].
#[derive(Debug)]
pub struct JobProject {
    /// The directory in which the command starts.
    pub(super) dir: PathBuf,
    /// The path that leads to the job's software.
    pub(super) environment: Option<PathBuf>,
    /// Whether the directory `after` has the outputs of other jobs.
    pub(super) has_dependencies: bool,
}

impl JobProject {
    pub fn new(dir: PathBuf, environment: Option<PathBuf>, has_dependencies: bool) -> JobProject {
        JobProject { dir, environment, has_dependencies }
    }
}

/// A job's dataset, all of whose files are already on this worker.
pub trait LocalDataset: std::fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// Fails if any of the dataset's files has been modified.
    fn check(&self) -> io::Result<()>;
    /// Makes the dataset available in `dir` while `work` runs. Fails before `work` if that is impossible, and after it
    /// if the dataset was modified. An `InvalidInput` error would recur on a retry.
    fn with_linked_in(&self, dir: &Path, work: &mut dyn FnMut()) -> io::Result<()>;
}

/// The directory of one run. It is created when it is first needed.
#[derive(Debug)]
pub struct Workspace {
    /// Contains [`JobFiles::dir`], and the spill files for output that is too long for the result.
    pub root: PathBuf,
    pub(super) created: Instant,
    /// The maximum file size that the master accepts.
    pub(super) max_bytes: u64,
    files: OnceLock<JobFiles>,
    /// The job's datasets, which are in [`JobFiles::dir`] only while the command runs.
    pub datasets: OnceLock<Vec<Arc<dyn LocalDataset>>>,
    pub project: OnceLock<JobProject>,
    /// The user's caches for a private home. `None` for a guest.
    pub caches: Option<super::setup::CacheAccess>,
    /// The names that the worker uses in `root`.
    pub own_entries: Vec<&'static str>,
    /// Why the command gets no view, once that is known.
    pub(super) view_error: OnceLock<String>,
    pub(super) lost: Mutex<Vec<String>>,
    /// The places of the running command.
    pub(super) places: Mutex<Weak<JobPlaces>>,
    has_spilled: AtomicBool,
    pub(super) observation: Mutex<Option<mutirao_wire::observation::Observation>>,
    /// Whether the sandbox has denied a guest something of which its master did not know when it stopped the job.
    pub has_unreported_denial: AtomicBool,
    pub checkpoint: Option<Arc<Checkpoint>>,
    /// Set if the run resumes from a checkpoint: whether that has all that the job had printed on standard output.
    pub resumes_with_stdout: OnceLock<bool>,
    /// The `PARAMS` of the assignment and their parsed form, which is empty for services other than `shell`.
    pub command: Option<(Json, Arc<CommandSpec>)>,
    /// Whether the job belongs to another master, which has borrowed the slot.
    pub is_guest: bool,
    /// Access to the worker's setups, if the command has a setup.
    pub setups: Option<super::setup::SetupAccess>,
    /// The number of the setup's lease, if the setup had succeeded before the job arrived. That lease outlives the run.
    pub ready_setup: Option<u64>,
    /// Asks the master whether the command may still start.
    pub(super) start_check: OnceLock<MasterCallback<Result<(), (crate::Failure, Cause)>>>,
    pub(super) variables: OnceLock<MasterCallback<io::Result<InheritedVariables>>>,
    /// `grace` is the time from TERM to KILL. `time_to_stop` is the total time from the stop request to KILL.
    pub(super) grace: Duration,
    pub(super) time_to_stop: Duration,
}

/// A callback that sends a request to the run's master.
pub(super) struct MasterCallback<T>(pub(super) AssertUnwindSafe<Box<dyn Fn() -> T + Send + Sync>>);

impl<T> std::fmt::Debug for MasterCallback<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Request")
    }
}

impl Workspace {
    pub fn new(root: PathBuf, max_bytes: u64) -> Workspace {
        Workspace {
            root,
            created: Instant::now(),
            max_bytes,
            files: OnceLock::new(),
            datasets: OnceLock::new(),
            project: OnceLock::new(),
            caches: None,
            own_entries: Vec::new(),
            view_error: OnceLock::new(),
            lost: Mutex::default(),
            places: Mutex::default(),
            has_spilled: AtomicBool::new(false),
            observation: Mutex::default(),
            has_unreported_denial: AtomicBool::new(false),
            checkpoint: None,
            resumes_with_stdout: OnceLock::new(),
            command: None,
            is_guest: false,
            setups: None,
            ready_setup: None,
            start_check: OnceLock::new(),
            variables: OnceLock::new(),
            grace: STOP_GRACE,
            time_to_stop: STOP_GRACE,
        }
    }

    /// Sets the grace period after TERM to `requested`. The worker's `limit` caps both that period and the total time
    /// to stop. `checkpoint` lists the job's checkpoint paths, relative to [`JobFiles::dir`].
    pub fn set_stop(&mut self, requested: Duration, limit: Duration, checkpoint: Option<Vec<PathBuf>>) {
        self.grace = requested.min(limit);
        self.time_to_stop = max_stop_time(requested, checkpoint.is_some()).min(limit);
        self.checkpoint = checkpoint.map(|paths| {
            let copies_dir = self.root.with_file_name(uuid::Uuid::new_v4().simple().to_string());
            Arc::new(Checkpoint::new(self.dir(), paths, copies_dir, self.max_bytes))
        });
    }

    pub fn dir(&self) -> PathBuf {
        self.root.join("files")
    }

    /// What the command has written outside its directory, and the client does not save.
    pub fn lost(&self) -> Vec<String> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The conda environment of the command, if it has one.
    pub fn environment(&self) -> Option<&super::setup::JobCondaEnv> {
        self.setups.as_ref()?.environment.as_ref()
    }

    /// Sets the function that fetches the job's inherited variables.
    pub fn set_variables_source(&self, fetch: impl Fn() -> io::Result<InheritedVariables> + Send + Sync + 'static) {
        self.variables.get_or_init(|| MasterCallback(AssertUnwindSafe(Box::new(fetch))));
    }

    /// Sets a check that runs after the setup and must succeed for the command to start.
    pub fn set_start_check(&self, check: impl Fn() -> Result<(), (crate::Failure, Cause)> + Send + Sync + 'static) {
        self.start_check.get_or_init(|| MasterCallback(AssertUnwindSafe(Box::new(check))));
    }

    /// Records that the inputs have arrived. `input` is the name of [`JobFiles::input`].
    pub fn set_inputs(&self, input: Option<&Path>) {
        let dir = self.dir();
        // An input may have the default output name, if it is an earlier job's output. The new output then goes
        // elsewhere, so that the input is not overwritten while it is read.
        let is_taken = dir.join(OUTPUT_FILE).symlink_metadata().is_ok();
        let output = if is_taken { &self.root } else { &dir }.join(OUTPUT_FILE);
        self.files.get_or_init(|| JobFiles { input: input.map(|name| dir.join(name)), dir, output });
    }

    /// The job's files. `None` if the workspace is used only to spill long output.
    pub fn files(&self) -> Option<&JobFiles> {
        self.files.get()
    }

    /// Whether the workspace may contain outputs: the job has files, or long output was spilled to a file.
    pub fn is_used(&self) -> bool {
        self.files().is_some() || self.has_spilled.load(Ordering::SeqCst)
    }

    /// Creates a file for data that is too long for the result, such as a command's full stdout.
    pub(super) fn create_spill_file(&self, name: &str) -> io::Result<File> {
        self.has_spilled.store(true, Ordering::SeqCst);
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&self.root)?;
        File::create(self.root.join(name))
    }
}
