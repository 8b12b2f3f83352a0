//! Turns a [`CommandSpec`] into a process that is ready to start: its environment variables, its directory and its
//! sandbox. An error refuses the job before anything has run.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::{env, io};

use mutirao_process::THREAD_VARIABLES;
use mutirao_process::observer::ObserverSpec;
use mutirao_process::sandbox::{SandboxSpec, SandboxViolation};
use mutirao_process::tree::{ProcessTree, StdioHandles, TreeOptions, TreeWaiter};
use mutirao_process::view::View;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::{CommandSpec, SANDBOXED_VARIABLE};
use mutirao_wire::quote;
use mutirao_wire::slots::CONFINED_METHOD;
use mutirao_wire::terminal::{InheritedVariables, SEND_DIRECTORY, TerminalDifferences};

use super::empty_directory::EmptyDirectory;
use super::project::places::JobPlaces;
use super::setup_uses::SetupUses;
use super::{ProgramStubs, SandboxDirs, ShellService, command_of, conda, project, slurm, terminal};
use crate::gpus::unrequested;
use crate::{Context, Failure, SlurmAllocation, locale, set_pwd, set_unless_given};

/// A command that is ready to start.
pub(super) struct PreparedCommand {
    pub(super) command: Command,
    /// The sandbox and its directories, if the command is sandboxed.
    pub(super) sandbox_dirs: Option<SandboxDirs>,
    /// The worker writes these lines to the standard error of the job before the command starts.
    pub(super) warnings: String,
    pub(super) differences: TerminalDifferences,
    /// The sandbox violations of the command's setup, which apply to every job that uses it.
    pub(super) violations: Vec<SandboxViolation>,
    /// The job's private subdirectories in the scratch directories of a Slurm allocation.
    pub(super) scratch: Vec<tempfile::TempDir>,
    /// The stubs on the command's `PATH`, if the worker's programs differ from those of the submitter's terminal.
    pub(super) stubs: Option<ProgramStubs>,
    /// Those of `FILES`, `INPUT` and `OUTPUT` that are the worker's to set.
    pub(super) path_variables: Vec<&'static str>,
    /// Shows the job's project and places at their own paths.
    pub(super) view: Option<View>,
    /// Set if the command runs under the observer.
    pub(super) observer: Option<ObserverSpec>,
    pub(super) places: Arc<JobPlaces>,
    pub(super) setup_uses: Option<SetupUses>,
    /// The terminal's variables, with the internal ones.
    pub(super) inherited: Option<InheritedVariables>,
    /// Whether the client gets the observer's report. A command that is only guarded has none.
    pub(super) is_reported: bool,
    /// Whether the worker cannot tell the user's directory from a copy of it, as on sshfs.
    pub(super) may_be_in_copy: bool,
    /// Whether the client has asked for no report, and gets only the paths that the command has missed.
    pub(super) reports_only_misses: bool,
    /// Whether the command follows a lost attempt, and fails if the observer may have missed a change.
    pub(super) needs_whole_guard: bool,
    /// Set if it runs in place of a directory that this worker lacks.
    pub(super) empty_directory: Option<Arc<EmptyDirectory>>,
    /// The GPU units that are hidden from the command. `None` if something else decides which it sees.
    pub(super) hidden_cards: Option<Vec<u32>>,
    /// `None` for the worker's umask.
    pub(super) umask: Option<u16>,
    /// Whether the user has piped input that the job lacks.
    pub(super) lacks_input: bool,
}

impl PreparedCommand {
    pub(super) fn new(command: Command, sandbox_dirs: Option<SandboxDirs>) -> PreparedCommand {
        let differences = TerminalDifferences::default();
        PreparedCommand {
            command,
            sandbox_dirs,
            warnings: String::new(),
            differences,
            violations: Vec::new(),
            scratch: Vec::new(),
            stubs: None,
            path_variables: Vec::new(),
            view: None,
            observer: None,
            places: Arc::default(),
            setup_uses: None,
            inherited: None,
            is_reported: false,
            may_be_in_copy: false,
            reports_only_misses: false,
            needs_whole_guard: false,
            empty_directory: None,
            hidden_cards: None,
            umask: None,
            lacks_input: false,
        }
    }

    pub(super) fn sandbox(&self) -> Option<&SandboxSpec> {
        self.sandbox_dirs.as_ref().map(|sandbox_dirs| &sandbox_dirs.spec)
    }

    pub(super) fn spawn(&self, streams: StdioHandles, options: TreeOptions) -> io::Result<(ProcessTree, TreeWaiter)> {
        let options = TreeOptions { umask: self.umask, ..options };
        #[cfg(unix)]
        return ProcessTree::spawn_with(
            self.sandbox(),
            self.view.as_ref(),
            self.observer.as_ref(),
            &self.command,
            streams,
            options,
        );
        #[cfg(windows)]
        ProcessTree::spawn(&self.command, streams, options)
    }

    /// Changes the command's working directory, and the variables that name it.
    pub(super) fn set_dir(&mut self, dir: &Path) {
        if SlurmAllocation::current().is_some() && self.variable(slurm::SUBMIT_DIR) == self.variable("PWD") {
            self.command.env(slurm::SUBMIT_DIR, dir);
            self.export_to_tasks();
        }
        self.command.current_dir(dir).env("PWD", dir);
    }
}

impl ShellService {
    /// Gives a command the variables, the directory and the sandbox of its job.
    pub(super) fn prepare_command(
        &self,
        mut command: Command,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<PreparedCommand, Failure> {
        self.residents.free_resources_for(context);
        let inherited = terminal::inherit(&mut command, spec, context)?;
        let missing = locale::apply(&mut command, spec, inherited.as_ref());
        if let Some(attempt) = context.attempt() {
            set_unless_given(&mut command, "JOB_ID", attempt.job_id.as_str());
            set_unless_given(&mut command, "ATTEMPT", attempt.attempt.to_string());
            command.envs(crate::resources::variables(context.0.grant.as_deref()));
        }
        // The sandbox would refuse the user's directory, and the job has nowhere else to run.
        if method == CONFINED_METHOD && spec.terminal.as_ref().is_some_and(|terminal| terminal.runs_anywhere) {
            command.current_dir(".");
        }
        let sandbox_dirs =
            self.policy_for(method).map(|policy| SandboxDirs::new(policy, method, &mut command, context)).transpose();
        let mut sandbox_dirs = sandbox_dirs.map_err(|why| {
            Failure::refused(super::denial::with_remedy(
                &format!("the command cannot run in the sandbox: {why}"),
                method,
            ))
        })?;
        if let Some(files) = context.files() {
            files.named().for_each(|(name, path)| set_unless_given(&mut command, name, path));
            project::git::confine(&mut command, spec, &files.dir);
            if command.get_current_dir().is_none() {
                command.current_dir(&files.dir);
            }
        }
        // Install the stubs before activating the job's own environment, so that its programs precede them on the
        // `PATH`.
        let sandbox = sandbox_dirs.as_mut().map(|sandbox_dirs| &mut sandbox_dirs.spec);
        let stubs = match &inherited {
            Some(variables) if !spec.env.contains_key("PATH") => {
                let run = spec.terminal.as_ref().and_then(|it| Some(format!("{} {}", it.run?, it.variables.as_ref()?)));
                let stubs = ProgramStubs::install(variables, run, &mut command, sandbox, spec.resident.is_some())
                    .map_err(|error| {
                        Failure::broken(format!("cannot check the programs on the job's PATH: {error}"))
                    })?;
                if spec.inherited.is_none() {
                    terminal::append_own_path(
                        &mut command,
                        sandbox_dirs.as_ref().map(|sandbox_dirs| &sandbox_dirs.spec),
                    );
                }
                stubs
            }
            _ => None,
        };
        if let Some(installed) = conda::installed(context) {
            let has_inherited = |name: &str| inherited.as_ref().is_some_and(|variables| variables.0.contains_key(name));
            if has_inherited("FILES")
                && let Some(files) = context.files()
            {
                command.env(conda::activation::FILES_COPY, &files.dir);
            }
            // A speculative attempt is sandboxed, but has the installation of its user's other jobs.
            if let Some((sandbox_dirs, store)) = sandbox_dirs.as_mut().zip(installed.store.as_ref()) {
                sandbox_dirs.spec.allow_read(store);
            }
            conda::activation::apply(
                &installed.dir,
                &mut command,
                sandbox_dirs.as_mut().map(|sandbox_dirs| &mut sandbox_dirs.spec),
                &|name| spec.inherited.is_none() && has_inherited(name) && !spec.env.contains_key(name),
            )
            .map_err(|error| Failure::broken(format!("cannot activate the job's environment: {error}")))?;
        }
        let slots = context.0.grant.as_ref().map(|it| u64::from(it.needs.slots())).filter(|slots| *slots > 1);
        if let Some(threads) = slots.or(spec.threads) {
            limit_threads(&mut command, threads);
        }
        if context.0.workspace.as_ref().is_some_and(|workspace| workspace.checkpoint.is_some()) {
            // Otherwise Python's buffered output would be lost silently when the command is stopped.
            set_unless_given(&mut command, "PYTHONUNBUFFERED", "1");
        }
        // With these from the worker's login, bash would take itself for a remote shell, and read `~/.bashrc`.
        for name in ["SSH_CLIENT", "SSH2_CLIENT"] {
            if !spec.env.contains_key(name) && std::env::var_os(name).is_some() {
                command.env_remove(name);
            }
        }
        set_pwd(&mut command);
        // Set this last and unconditionally, so that neither the job nor its conda environment can override it.
        command.env(SANDBOXED_VARIABLE, if sandbox_dirs.is_some() { "1" } else { "0" });
        let mut prepared =
            PreparedCommand { stubs, umask: spec.umask(), ..PreparedCommand::new(command, sandbox_dirs) };
        prepared.lacks_input = spec.terminal.as_ref().is_some_and(|terminal| terminal.withholds_input);
        prepared.use_terminal_pwd(spec);
        prepared.path_variables = terminal::own_path_variables(spec, inherited.as_ref());
        if spec.terminal.as_ref().is_some_and(|terminal| terminal.only_named_paths) {
            prepared.remove_path_variables(spec.command.iter().chain(&spec.line));
        }
        let has_gpu = context.0.grant.as_ref().is_some_and(|grant| grant.needs.gpu_count() > 0);
        if !has_gpu && prepared.sandbox_dirs.is_none() && !spec.env.contains_key(crate::resources::DEVICES) {
            let held = prepared.hidden_cards.insert(unrequested::held_cards());
            prepared.differences.hidden_gpus = unrequested::hide_cards(&mut prepared.command, held);
        }
        if let Some(allocation) = SlurmAllocation::current() {
            let entered = prepared.set_slurm_variables(allocation, spec, context);
            entered.map_err(|error| Failure::broken(format!("cannot create the job's scratch directory: {error}")))?;
        }
        prepared
            .violations
            .extend(conda::installed(context).into_iter().flat_map(|installed| installed.violations.clone()));
        // Report a missing locale on standard error for Python jobs and for neighbours' jobs, because their callers
        // may show it nowhere else.
        if spec.locale.is_some() || spec.resident.is_some() {
            prepared.warnings = missing.warnings();
        } else {
            prepared.differences.locales = missing.zone.iter().chain(&missing.locale).map(|it| quote(it, 64)).collect();
        }
        let has_space = |dir: &Path| dir.to_string_lossy().contains(char::is_whitespace);
        if conda::installed(context).is_some_and(|it| has_space(&it.dir) && it.dir.join("env/conda-meta").exists()) {
            prepared.warnings += "warning: the environment's path has a space, which breaks many conda packages; give \
                                  the worker a --data-dir without one\n";
        }
        // Skip the comparison until the conda environment is installed, because it may set the missing variables.
        if let Some(terminal) = &spec.terminal
            && (spec.conda.is_none() || conda::installed(context).is_some())
        {
            prepared.compare_with(terminal, context)?;
            prepared.differences.may_be_stale = spec.dir.is_some() && !self.refreshes.ensure(spec, context);
        }
        Ok(PreparedCommand { inherited, ..prepared })
    }
}

/// Like [`build_command`], for the command of a run.
pub(super) fn build_run_command(spec: &CommandSpec, context: &Context) -> Result<Command, Failure> {
    build_command(spec).map_err(|detail| {
        if spec.dir.as_ref().is_some_and(|dir| !can_enter(dir)) {
            context.0.set_cause(Cause::NoDirectory);
        }
        Failure::refused(detail)
    })
}

/// Builds the command that a spec describes, without any job-specific settings. The error names the invalid field of
/// `PARAMS`.
pub(super) fn build_command(spec: &CommandSpec) -> Result<Command, String> {
    spec.check()?;
    let line = spec.line.as_deref().unwrap_or_default();
    let mut command = match spec.command.split_first() {
        Some((program, arguments @ [option, line, ..])) if program == "sh" && option == "-c" => {
            command_of(slurm::shell_for(line), arguments)
        }
        Some((program, arguments)) => command_of(program, arguments),
        None if cfg!(windows) => command_of("cmd", &["/C", line]),
        None => command_of(slurm::shell_for(line), &["-c", line]),
    };
    command.envs(&spec.env);
    match &spec.dir {
        Some(dir) if can_enter(dir) => _ = command.current_dir(dir),
        Some(dir) if !spec.terminal.as_ref().is_some_and(|terminal| terminal.runs_anywhere) => {
            return Err(format!(
                "the worker cannot find or access the directory {}; {SEND_DIRECTORY}",
                quote(dir, 200)
            ));
        }
        _ => {}
    }
    Ok(command)
}

/// Whether a directory can be entered. Another user's home directory may exist but be inaccessible.
pub(super) fn can_enter(dir: &str) -> bool {
    !dir.is_empty() && Path::new(dir).join(".").is_dir()
}

/// Keeps numeric libraries from starting a thread per core. Values set by the job or the worker are kept.
fn limit_threads(command: &mut Command, threads: u64) {
    let [general, ..] = THREAD_VARIABLES;
    // A library's own thread variable overrides `OMP_NUM_THREADS`. So if the user has set `OMP_NUM_THREADS`, use its
    // value for all the other variables.
    let given = command.get_envs().find(|(name, _)| *name == general).and_then(|(_, value)| value.map(OsStr::to_owned));
    let threads =
        given.or_else(|| env::var_os(general)).and_then(|text| text.to_str()?.parse().ok()).unwrap_or(threads);
    for name in THREAD_VARIABLES.into_iter().filter(|name| env::var_os(name).is_none()) {
        set_unless_given(command, name, threads.to_string());
    }
}
