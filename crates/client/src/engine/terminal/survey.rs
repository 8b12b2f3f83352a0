//! Describes the user's working directory, so that a command's worker can tell whether it has it. It also finds the
//! `#SBATCH` lines in the shell scripts that a command names.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{env, fs};

use mutirao_conventions::variables::is_listed;
use mutirao_files::TreePath;
use mutirao_os::fingerprints::{directory_id, read_script};
use mutirao_os::observed::names_in;
use mutirao_slurm::directives::{JOB_NAME, SbatchDirectives};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::name_filter::{ANY_MODULE, NameFilter};
use mutirao_wire::shell;
use mutirao_wire::terminal::{DirectoryId, MAX_NAMES, TerminalSnapshot, checksum};

use crate::user_files::links;

const SHELLS: &str = "sh bash dash zsh ksh";

/// The maximum number of distinct words in one text that are looked up as files.
const MAX_LOOKUPS: usize = 2000;

/// How many scripts are remembered.
const MAX_CACHED: usize = 1000;

/// The files that a command line or script mentions.
#[derive(Default)]
struct ScriptMentions {
    files: Vec<String>,
    directives: Option<SbatchDirectives>,
    /// Whether the text may pass a script to `sbatch`, which does read `#SBATCH` lines.
    calls_sbatch: bool,
}

/// Finds what the jobs of one run take from the user's terminal, and caches the lookups.
#[derive(Default)]
pub struct TerminalSurvey {
    /// Whether a worker that has only a copy of the working directory must refuse the command. Sets
    /// [`TerminalSnapshot::refuses_copy`].
    pub refuses_copy: bool,
    cwd: PathBuf,
    /// The terminal's `PWD`, if it is another path to `cwd`.
    pwd: Option<String>,
    /// The root of the project around `cwd`, once a job runs there.
    root: Option<PathBuf>,
    run: u32,
    directory: Option<(PathBuf, Option<DirectoryId>)>,
    /// The entries of `cwd`, once they are needed.
    entries: OnceLock<Option<NameFilter>>,
    scripts: HashMap<PathBuf, Arc<ScriptMentions>>,
    has_warned: bool,
}

impl TerminalSurvey {
    /// A survey of a terminal with this working directory.
    pub fn new(cwd: PathBuf) -> TerminalSurvey {
        let is_alias = |pwd: &Path| pwd.is_absolute() && pwd != cwd && pwd.canonicalize().is_ok_and(|it| it == cwd);
        let pwd = env::var("PWD").ok().filter(|pwd| is_alias(pwd.as_ref()));
        TerminalSurvey { cwd, pwd, run: checksum(mutirao_auth::nonce()), ..TerminalSurvey::default() }
    }

    /// Describes the parts of the terminal's environment that the command's worker should compare with its own.
    pub(crate) fn describe(&mut self, spec: &CommandSpec) -> TerminalSnapshot {
        let dir = self.cwd.join(spec.dir.as_deref().unwrap_or_default());
        let line = spec.line.clone().unwrap_or_else(|| shell_line(&spec.command));
        let mut terminal =
            TerminalSnapshot { umask: cfg!(unix).then(mutirao_os::umask), ..TerminalSnapshot::default() };
        terminal.only_named_paths = spec.project.is_some();
        if spec.project.is_some() || spec.dir.as_ref().is_some_and(|dir| Path::new(dir) == self.cwd) {
            terminal.pwd.clone_from(&self.pwd);
        }
        // Have the worker compare the job's directory with the local one only if it is at or below the current
        // directory. Any other directory is assumed to be meant as a path on the worker.
        if spec.dir.as_ref().is_some_and(|dir| Path::new(dir).starts_with(&self.cwd)) {
            terminal.runs_anywhere = spec.setup.is_none() && shell::ignores_directory(&line);
            self.add_directory(&mut terminal, &dir);
        }
        terminal
    }

    /// A warning that the `#SBATCH` lines of a script that this job runs are ignored. It is returned at most once per run.
    pub(crate) fn sbatch_warning(&mut self, spec: &CommandSpec, is_only_job: bool) -> Option<String> {
        if self.has_warned {
            return None;
        }
        let dir = self.cwd.join(spec.dir.as_deref().unwrap_or_default());
        let line = spec.line.clone().unwrap_or_else(|| shell_line(&spec.command));
        let setup = spec.setup.as_ref().map(|setup| shell_line(&setup.command));
        let mut all = Vec::from_iter([&line].into_iter().chain(&setup).map(|line| Arc::new(search(line, &dir))));
        let mut files: Vec<String> = Vec::new();
        while files.len() < MAX_NAMES
            && let Some(file) = all.iter().flat_map(|it| &it.files).find(|file| !files.contains(file)).cloned()
        {
            all.push(self.search_file(&dir, &file));
            files.push(file);
        }
        if all.iter().any(|it| it.calls_sbatch && it.directives.is_none()) {
            return None;
        }
        let directives = all.iter().find_map(|it| it.directives.as_ref())?;
        self.has_warned = true;
        let advice = if spec.env.contains_key(JOB_NAME) {
            "Only the options of this command apply.".to_owned()
        } else {
            directives.advice(is_only_job.then_some(&line), spec.project.is_some())
        };
        Some(format!("warning: the #SBATCH lines of {} are ignored. {advice}", directives.file))
    }

    fn add_directory(&mut self, terminal: &mut TerminalSnapshot, dir: &Path) {
        terminal.refuses_copy = self.refuses_copy;
        terminal.run = Some(self.run);
        let root = self.root.get_or_insert_with(|| super::project_root(&self.cwd));
        terminal.depth = dir.strip_prefix(root).ok().map(|below| below.iter().count()).filter(|depth| *depth > 0);
        self.directory.take_if(|(known, _)| known != dir);
        terminal.directory = self.directory.get_or_insert_with(|| (dir.to_owned(), directory_id(dir))).1;
        if self.refuses_copy && dir == self.cwd {
            terminal.entries.clone_from(self.entries.get_or_init(|| entries_of(dir)));
        }
    }

    fn search_file(&mut self, dir: &Path, file: &str) -> Arc<ScriptMentions> {
        let path = dir.join(file);
        if let Some(known) = self.scripts.get(&path) {
            return Arc::clone(known);
        }
        let mut found = ScriptMentions::default();
        if links::follow(&path).is_ok()
            && let Some(script) = read_script(&path)
        {
            let interpreter = script.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
            if file.ends_with("sh") || SHELLS.split(' ').any(|it| shell::mentions_program(interpreter, it)) {
                let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
                found = search(&Vec::from_iter(lines).join("\n"), dir);
            }
            found.directives = SbatchDirectives::parse(file, &script);
        }
        if self.scripts.len() > MAX_CACHED {
            self.scripts.clear();
        }
        Arc::clone(self.scripts.entry(path).or_insert(Arc::new(found)))
    }
}

/// `None` if the directory cannot be listed.
fn entries_of(dir: &Path) -> Option<NameFilter> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).ok()? {
        names.push(entry.ok()?.file_name().into_encoded_bytes());
        if names.len() > MAX_LOOKUPS {
            return Some(NameFilter::full());
        }
    }
    if !names_in(dir, true).ok()?.is_empty() {
        names.push(ANY_MODULE.to_vec());
    }
    Some(NameFilter::of(&names))
}

fn search(text: &str, dir: &Path) -> ScriptMentions {
    let paths = shell::possible_paths(text, false);
    let mut seen = BTreeSet::new();
    let distinct = paths.iter().filter(|path| path.len() < 200 && seen.insert(*path)).take(MAX_LOOKUPS);
    // Skip devices and system files. Reading `/dev/stdin`, for example, could consume the jobs' input values.
    let is_file = |path: &&String| !is_listed("/dev/* /proc/* /usr/* /bin/*", path) && dir.join(path).is_file();
    ScriptMentions {
        files: distinct.filter(is_file).take(MAX_NAMES).cloned().collect(),
        directives: None,
        calls_sbatch: shell::mentions_program(text, "sbatch"),
    }
}

/// The path in the job's directory with which a command begins, if it begins with one.
pub(in crate::engine) fn first_program(spec: &CommandSpec) -> Option<TreePath> {
    let line = spec.line.clone().unwrap_or_else(|| shell_line(&spec.command));
    let word = shell::words([line.as_str()]).into_iter().next().filter(|word| word.contains('/'))?;
    match &spec.project {
        Some(project) => crate::project::Project::of_job(project).name_of(word.as_ref()),
        None => TreePath::from_path(word.as_ref()),
    }
}

/// The line that a command passes to `sh -c`, or else the command quoted as an equivalent shell line.
fn shell_line(command: &[String]) -> String {
    let is_shell = |program: &str| is_listed(SHELLS, program.rsplit('/').next().unwrap_or_default());
    // Accept `-c`, alone or with `e`, `u` or `x`. Exclude login shells (`-l`), which may get their variables from the
    // worker's profile.
    let takes_line = |option: &str| option.trim_matches(['-', 'e', 'u', 'x']) == "c";
    match command {
        [program, option, line, arguments @ ..] if is_shell(program) && takes_line(option) => match arguments {
            [] => line.clone(),
            _ => format!("{line}\n{}", shell::quoted_line(arguments)),
        },
        _ => shell::quoted_line(command),
    }
}
