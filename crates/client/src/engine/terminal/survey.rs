//! Finds what a command uses from the user's terminal environment: variables, shell functions, programs and the working
//! directory.
//!
//! It scans the command, its setup and the scripts that they refer to. Only the analysis of the command line itself can
//! stop a job from starting. The rest is a word-based heuristic, which only causes a warning if the worker differs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_conventions::variables::{
    exported_function_name, is_inherited, is_lab_setting, is_listed, setting_checksum,
};
use mutirao_files::TreePath;
use mutirao_os::FileStamp;
use mutirao_os::fingerprints::{
    boot_id, directory_id, directory_of_program, file_version, is_system_directory, read_script,
};
use mutirao_slurm::directives::{JOB_NAME, SbatchDirectives};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{self, VariableUse, is_name_char};
use mutirao_wire::terminal::{
    DirectoryId, ENVIRONMENTS, InheritedVariables, MAX_NAMES, MAX_UNEXPORTED, MODULES, TerminalSnapshot, checksum,
};

use crate::user_files::links;

const SHELLS: &str = "sh bash dash zsh ksh";

/// Variables that shells set themselves.
const SHELL_VARIABLES: &str =
    "_ PWD OLDPWD SHLVL IFS PS1 PS2 PS4 OPTIND PPID UID RANDOM HOSTNAME OSTYPE HOSTTYPE MACHTYPE";

/// The expressions that precede an environment variable's name in languages other than shell.
const ENV_ACCESSORS: [&str; 8] = ["environ", "environ.get", "getenv", "ENV", "ENVIRON", "env", "printenv", "get(ENV"];

/// Programs that load or start other software, so that an active environment affects them even if they are
/// system-installed.
const RUNNERS: &str = "python* pip pip3 R Rscript perl ruby julia java make cmake gcc g++ cc gfortran mpirun mpiexec";

/// For each list of programs, the variables that affect their results without being mentioned in the command.
const SETTINGS: [(&str, &str); 10] = [
    ("python*", "PYTHONPATH PYTHONHOME PYTHONHASHSEED"),
    ("R Rscript", "R_LIBS R_LIBS_USER"),
    ("perl", "PERL5LIB"),
    ("java", "CLASSPATH"),
    ("julia", "JULIA_PROJECT"),
    ("make cmake", "CC CXX FC CFLAGS CXXFLAGS CPPFLAGS LDFLAGS"),
    ("sort comm join", "LANG LC_COLLATE"),
    ("sort awk seq printf", "LC_NUMERIC"),
    ("sort comm join uniq wc grep sed awk", "LC_ALL"),
    ("date", "TZ"),
];

/// The maximum number of distinct words per run to look up on the `PATH`. Words beyond that are probably the jobs'
/// input values, not program names.
const MAX_LOOKUPS: usize = 2000;

/// How many scripts and file versions are remembered.
const MAX_CACHED: usize = 1000;

/// The variables, programs and files that a command line or script mentions.
#[derive(Default)]
struct ScriptMentions {
    /// The variables that the terminal exports, or that the lab's workers might have.
    variables: BTreeMap<String, VariableUse>,
    /// The programs mentioned, each with a checksum of the directory in which it was found. The checksum is `None` for
    /// system programs that are not in `RUNNERS`.
    programs: BTreeMap<String, Option<u32>>,
    files: Vec<String>,
    /// Whether an active software environment may affect the script.
    uses_software: bool,
    selects_software: bool,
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
    exported: InheritedVariables,
    /// Maps each exported shell function to the variable that defines it.
    functions: HashMap<String, String>,
    cwd: PathBuf,
    /// The root of the project around `cwd`, once a job runs there.
    root: Option<PathBuf>,
    run: u32,
    directory: Option<(PathBuf, Option<DirectoryId>)>,
    programs: HashMap<String, Option<PathBuf>>,
    scripts: HashMap<PathBuf, Arc<ScriptMentions>>,
    versions: HashMap<PathBuf, Option<u16>>,
    /// The first script with `#SBATCH` lines that a job runs, and that job's command line.
    sbatch_script: Option<(Arc<ScriptMentions>, String)>,
    has_warned: bool,
}

impl TerminalSurvey {
    /// A survey of a terminal with these variables and this working directory.
    pub fn new(mut exported: InheritedVariables, cwd: PathBuf) -> TerminalSurvey {
        exported.0.retain(|name, value| !value.is_empty() && !is_listed(SHELL_VARIABLES, name));
        let functions =
            exported.0.keys().filter_map(|name| Some((exported_function_name(name)?.to_owned(), name.clone())));
        let run = checksum(mutirao_auth::nonce());
        TerminalSurvey { functions: functions.collect(), exported, cwd, run, ..TerminalSurvey::default() }
    }

    /// Describes the parts of the terminal's environment that the command's worker should compare with its own.
    pub(crate) fn describe(&mut self, spec: &CommandSpec) -> TerminalSnapshot {
        let dir = self.cwd.join(spec.dir.as_deref().unwrap_or_default());
        let line = spec.line.clone().unwrap_or_else(|| shell_line(&spec.command));
        let setup = spec.setup.as_ref().map(|setup| shell_line(&setup.command));
        let mut all =
            Vec::from_iter([&line].into_iter().chain(&setup).map(|line| Arc::new(self.search(line, true, &dir))));
        let mut files: Vec<String> = Vec::new();
        while files.len() < MAX_NAMES
            && let Some(file) = all.iter().flat_map(|it| &it.files).find(|file| !files.contains(file)).cloned()
        {
            all.push(self.search_file(&dir, &file));
            files.push(file);
        }
        if !self.has_warned && !all.iter().any(|it| it.calls_sbatch && it.directives.is_none()) {
            self.sbatch_script = all.iter().find(|it| it.directives.is_some()).map(|it| (Arc::clone(it), line.clone()));
        }

        let mut terminal =
            TerminalSnapshot { umask: cfg!(unix).then(mutirao_os::umask), ..TerminalSnapshot::default() };
        for (name, usage) in all.iter().flat_map(|it| &it.variables) {
            let is_given = spec.env.contains_key(name) || spec.inherited.is_some() && is_inherited(name);
            match usage {
                _ if is_given => {}
                _ if !self.exported.0.contains_key(name) => {
                    if terminal.unexported.len() < MAX_UNEXPORTED {
                        terminal.unexported.insert(name.clone());
                    }
                }
                VariableUse::Certain => _ = terminal.required.insert(name.clone()),
                VariableUse::Possible => _ = terminal.optional.insert(name.clone()),
            }
        }
        if spec.inherited.is_none() && spec.conda.is_none() {
            self.add_software(&mut terminal, &all, spec);
        }
        // Have the worker compare the job's directory with the local one only if it is at or below the current
        // directory. Any other directory is assumed to be meant as a path on the worker.
        if spec.dir.as_ref().is_some_and(|dir| Path::new(dir).starts_with(&self.cwd)) {
            terminal.runs_anywhere = setup.is_none() && shell::ignores_directory(&line);
            if !terminal.runs_anywhere {
                self.add_directory(&mut terminal, &dir, files);
            }
        }
        terminal
    }

    /// A warning that the `#SBATCH` lines of the job just described are ignored. It is returned at most once per run.
    pub(crate) fn sbatch_warning(&mut self, spec: &CommandSpec, is_only_job: bool) -> Option<String> {
        let (script, line) = self.sbatch_script.take()?;
        let directives = script.directives.as_ref()?;
        self.has_warned = true;
        let advice = if spec.env.contains_key(JOB_NAME) {
            "Only the options of this command apply.".to_owned()
        } else {
            directives.advice(is_only_job.then_some(&line), spec.project.is_some())
        };
        Some(format!("warning: the #SBATCH lines of {} are ignored. {advice}", directives.file))
    }

    fn add_software(&self, terminal: &mut TerminalSnapshot, all: &[Arc<ScriptMentions>], spec: &CommandSpec) {
        let programs = || all.iter().flat_map(|it| &it.programs);
        let concerned = SETTINGS.iter().filter(|(list, _)| programs().any(|(name, _)| is_listed(list, name)));
        let mut names = BTreeSet::from_iter(concerned.flat_map(|(_, variables)| variables.split(' ')));
        if spec.setup.is_none() && !spec.env.contains_key("PATH") && !all.iter().any(|it| it.selects_software) {
            if all.iter().any(|it| it.uses_software) {
                names.extend(ENVIRONMENTS.map(|(name, _)| name).into_iter().chain([MODULES]));
            }
            terminal.programs =
                programs().filter_map(|(name, dir)| Some((name.clone(), (*dir)?))).take(MAX_NAMES).collect();
            terminal.boot = (!terminal.programs.is_empty()).then(boot_id);
        }
        names.retain(|name| self.exported.0.contains_key(*name) && !spec.env.contains_key(*name));
        let value_of = |name: &str| self.exported.0.get(name).cloned();
        terminal.settings =
            names.into_iter().map(|name| (name.to_owned(), setting_checksum(name, &value_of))).collect();
    }

    fn add_directory(&mut self, terminal: &mut TerminalSnapshot, dir: &Path, files: Vec<String>) {
        terminal.refuses_copy = self.refuses_copy;
        terminal.run = Some(self.run);
        let root = self.root.get_or_insert_with(|| super::project_root(&self.cwd));
        terminal.depth = dir.strip_prefix(root).ok().map(|below| below.iter().count()).filter(|depth| *depth > 0);
        self.directory.take_if(|(known, _)| known != dir);
        terminal.directory = self.directory.get_or_insert_with(|| (dir.to_owned(), directory_id(dir))).1;
        if self.versions.len() > MAX_CACHED {
            self.versions.clear();
        }
        for file in files.into_iter().filter(|file| dir.join(file).starts_with(dir)) {
            let version = *self.versions.entry(dir.join(&file)).or_insert_with_key(|path| file_version(path));
            terminal.files.extend(version.map(|version| (file, version)));
        }
    }

    fn search_file(&mut self, dir: &Path, file: &str) -> Arc<ScriptMentions> {
        let path = dir.join(file);
        if let Some(known) = self.scripts.get(&path) {
            return Arc::clone(known);
        }
        let mut found = ScriptMentions::default();
        // Scan a Makefile as a shell script, which finds its variables and the programs in its recipes.
        let is_makefile = file == "Makefile";
        let script = if links::follow(&path).is_err() {
            None
        } else if is_makefile {
            fs::read_to_string(&path).ok().map(|text| text.replace("$(", "${"))
        } else {
            read_script(&path)
        };
        if let Some(script) = script {
            let interpreter = script.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
            let is_shell = is_makefile
                || file.ends_with("sh")
                || SHELLS.split(' ').any(|it| shell::mentions_program(interpreter, it));
            let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
            found = self.search(&Vec::from_iter(lines).join("\n"), is_shell, dir);
            interpreter.split(' ').for_each(|word| self.record_program(word, &mut found));
            found.directives = SbatchDirectives::parse(file, &script);
            // Count a script's variables as possibly used, not as required. The script may never reach the line that
            // reads one, or may be written to run without a login session's variables.
            found.variables.retain(|name, _| is_inherited(name));
            found.variables.values_mut().for_each(|usage| *usage = VariableUse::Possible);
        } else {
            // A user's own binary may need libraries from an environment module. A Python invoked by its path does not.
            let is_executable = FileStamp::at(&path).is_ok_and(|stamp| stamp.mode & 0o111 != 0);
            found.uses_software = is_executable && file.starts_with("./") && !file.contains("/bin/python");
        }
        if self.scripts.len() > MAX_CACHED {
            self.scripts.clear();
        }
        Arc::clone(self.scripts.entry(path).or_insert(Arc::new(found)))
    }

    fn search(&mut self, text: &str, is_shell: bool, dir: &Path) -> ScriptMentions {
        let mut found = ScriptMentions::default();
        let is_wanted = |name: &str| {
            self.exported.0.contains_key(name) || (is_lab_setting(name) && !is_listed(SHELL_VARIABLES, name))
        };
        for (at, lookup) in ENV_ACCESSORS.iter().flat_map(|lookup| text.match_indices(lookup)) {
            let rest = text[at + lookup.len()..].trim_start_matches(|letter| "([{.,'\"\\ ".contains(letter));
            let name = rest.split(|letter| !is_name_char(letter)).next().unwrap_or_default();
            if is_wanted(name) && !rest[name.len()..].starts_with('=') {
                found.variables.insert(name.to_owned(), VariableUse::Possible);
            }
        }
        if is_shell {
            let used = shell::used_variables(text, &is_wanted);
            found.variables.extend(used.into_iter().map(|(name, usage)| (name.to_owned(), usage)));
            found.calls_sbatch = shell::mentions_program(text, "sbatch");
            found.selects_software = shell::selects_software(text);
            shell::words([text]).iter().for_each(|word| self.record_program(word, &mut found));
        }
        let mut paths = if is_shell { shell::possible_paths(text, false) } else { paths_in_code(text) };
        paths.extend(found.programs.contains_key("make").then(|| "Makefile".to_owned()));
        let mut seen = BTreeSet::new();
        let distinct = paths.iter().filter(|path| path.len() < 200 && seen.insert(*path)).take(MAX_LOOKUPS);
        // Skip devices and system files. Reading `/dev/stdin`, for example, could consume the jobs' input values.
        let is_file = |path: &&String| !is_listed("/dev/* /proc/* /usr/* /bin/*", path) && dir.join(path).is_file();
        found.files = distinct.filter(is_file).take(MAX_NAMES).cloned().collect();
        found
    }

    fn record_program(&mut self, word: &str, found: &mut ScriptMentions) {
        if word.contains('/') || !word.starts_with(char::is_alphabetic) {
            return;
        }
        found.variables.extend(self.functions.get(word).map(|variable| (variable.clone(), VariableUse::Possible)));
        if self.programs.len() < MAX_LOOKUPS && !self.programs.contains_key(word) {
            let dir = self.exported.0.get("PATH").and_then(|path| directory_of_program(word, path));
            self.programs.insert(word.to_owned(), dir);
        }
        let Some(Some(dir)) = self.programs.get(word) else { return };
        let matters = !is_system_directory(dir) || is_listed(RUNNERS, word);
        found.uses_software |= matters;
        found.programs.insert(word.to_owned(), matters.then(|| checksum(dir)));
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

/// The string literals of a script, and the modules that Python would import from its directory.
fn paths_in_code(text: &str) -> Vec<String> {
    let imports = text.lines().filter_map(|line| line.strip_prefix("import ").or(line.strip_prefix("from ")));
    let modules = imports.filter_map(|rest| Some(rest.split([' ', ',']).next()?.replace('.', "/") + ".py"));
    modules.chain(shell::between_quotes(text).filter(|part| !part.contains('\n')).map(str::to_owned)).collect()
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_snapshot_has_only_what_a_command_may_use_and_no_values() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("bin")).unwrap();
        for (name, text) in [
            ("bin/fit", ""),
            ("bin/make", ""),
            ("Makefile", "all:\n\techo $(KEY)"),
            ("run.sh", "# fit\necho $KEY $TERM\n./run.sh"),
            ("a.py", "#!/usr/bin/env fit\nimport b\n"),
            ("b.py", "os.environ.get('KEY')"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let names = ["KEY", "TERM", "PWD", "VIRTUAL_ENV", "BASH_FUNC_f%%"];
        let mut exported = InheritedVariables(names.map(|name| (name.into(), "hunter2".into())).into());
        exported.0.insert("PATH".into(), dir.path().join("bin").into());
        let mut survey = TerminalSurvey::new(exported, dir.path().to_owned());
        for (line, expected) in [
            ("echo $PWD $OTHER > b.py", "|||"),
            ("f $KEY", "KEY|BASH_FUNC_f%%||"),
            ("make", "|KEY|VIRTUAL_ENV make|Makefile"),
            ("./run.sh", "|KEY||./run.sh"),
            ("./a.py", "|KEY|VIRTUAL_ENV fit|./a.py b.py"),
            (". env/bin/activate; fit", "|||"),
        ] {
            let found = survey.describe(&json!({"command": ["sh", "-c", line], "dir": dir.path()}).into());
            assert!(!json!(found).to_string().contains("hunter2"));
            let software = found.settings.into_keys().chain(found.programs.into_keys()).collect();
            let lists = [found.required, found.optional, software, found.files.into_keys().collect()];
            assert_eq!(lists.map(|names| Vec::from_iter(names).join(" ")).join("|"), expected, "{line}");
        }
        let found = survey.describe(&json!({"line": "echo $KEY ${GENOME:-hg19} $i $RANDOM $INPUT $HOME"}).into());
        assert_eq!(Vec::from_iter(found.unexported), ["GENOME"]);
    }
}
