//! Translates the tasks and the activation of a pixi manifest into three shell functions for the launcher:
//!
//! ```text
//!   describe_task NAME         sets the variables `task_*`, or fails if the environment has no such task
//!   environment_of WORD OUTER  prints the environment of `pixi run WORD` within that of an outer `pixi run`
//!   activate_project           runs the project's activation scripts, and exports its variables
//! ```
//!
//! The manifest is read here because `pixi task list --json` omits the tasks of platforms, and the quotes of commands.
//! Nothing is expanded on this machine, so no secret and no local path is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use mutirao_wire::shell::{quoted, quoted_line};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

const DEFAULT: &str = "default";

const PLATFORM: &str = match (cfg!(target_os = "macos"), cfg!(target_arch = "x86_64")) {
    (true, true) => "osx-64",
    (true, false) => "osx-arm64",
    (false, true) => "linux-64",
    (false, false) => "linux-aarch64",
};

/// The `target` tables that apply to this machine, the most specific one last.
const TARGETS: [&str; 3] = ["unix", if cfg!(target_os = "macos") { "osx" } else { "linux" }, PLATFORM];

type Node<'a> = &'a DeValue<'a>;

pub(super) struct PixiManifest<'a>(DeValue<'a>);

fn at<'a>(node: Node<'a>, path: &[&str]) -> Option<Node<'a>> {
    path.iter().try_fold(node, |node, key| node.get(*key).map(Spanned::get_ref))
}

fn text_at<'a>(node: Node<'a>, key: &str) -> Option<&'a str> {
    at(node, &[key])?.as_str()
}

/// The entries of a table, in the order of the file.
fn entries<'a>(table: Option<Node<'a>>) -> Vec<(&'a str, Node<'a>)> {
    let mut entries = Vec::from_iter(table.and_then(DeValue::as_table).into_iter().flatten());
    entries.sort_by_key(|(key, _)| key.span().start);
    entries.into_iter().map(|(key, value)| (&**key.get_ref(), value.get_ref())).collect()
}

/// The items of an array. Any other value stands for itself.
fn items<'a>(node: Option<Node<'a>>) -> Vec<Node<'a>> {
    match node.and_then(DeValue::as_array) {
        Some(array) => array.iter().map(Spanned::get_ref).collect(),
        None => Vec::from_iter(node),
    }
}

/// A line that exports the variables of a table. As in pixi, a value may use variables and commands.
fn exports(table: Option<Node<'_>>) -> String {
    let line = |(name, value): (&str, Node<'_>)| {
        Some(format!("export {}=\"{}\"\n", word(name), value.as_str()?.replace('"', "\\\"")))
    };
    entries(table).into_iter().filter_map(line).collect()
}

fn word(text: &str) -> String {
    quoted(text.as_bytes())
}

/// The names of a task's parameters, with their defaults.
fn parameters<'a>(task: Node<'a>) -> Vec<(&'a str, Option<&'a str>)> {
    let parameter = |it: Node<'a>| Some((it.as_str().or(text_at(it, "arg"))?, text_at(it, "default")));
    items(at(task, &["args"])).into_iter().filter_map(parameter).collect()
}

fn command_of(task: Node<'_>) -> String {
    let command = at(task, &["cmd"]).unwrap_or(task);
    match command.as_array() {
        Some(_) if at(task, &["cmd"]).is_some() => {
            let words = items(Some(command)).into_iter().filter_map(DeValue::as_str);
            let quote = |word: &str| match word.contains([' ', '\t', '\r', '\n', '[', ']']) {
                true => format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\"")),
                false => word.to_owned(),
            };
            Vec::from_iter(words.map(quote)).join(" ")
        }
        _ => command.as_str().unwrap_or_default().trim_end().to_owned(),
    }
}

/// Gives each placeholder of a parameter the form `{{ NAME }}`, and fills in pixi's constants. `None` for a template that
/// needs more than that.
fn normalised(text: &str, parameters: &[(&str, Option<&str>)], environment: &str) -> Option<String> {
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let (name, after) = after.split_once("}}")?;
        result += before;
        result += &match name.trim() {
            "pixi.platform" => PLATFORM.to_owned(),
            "pixi.environment.name" => environment.to_owned(),
            name if parameters.iter().any(|(own, _)| *own == name) => format!("{{{{ {name} }}}}"),
            _ => return None,
        };
        rest = after;
    }
    (!text.contains("{%")).then(|| result + rest)
}

impl<'a> PixiManifest<'a> {
    pub(super) fn parse(text: &'a str) -> io::Result<PixiManifest<'a>> {
        Ok(PixiManifest(DeValue::Table(DeTable::parse(text).map_err(io::Error::other)?.into_inner())))
    }

    fn top(&self) -> Node<'_> {
        at(&self.0, &["tool", "pixi"]).unwrap_or(&self.0)
    }

    /// The tables of an environment's features for this platform. A later one overrides an earlier one.
    fn layers(&self, environment: &str) -> Vec<Vec<Node<'_>>> {
        let declared = at(self.top(), &["environments", environment]);
        let names = items(declared.and_then(|it| at(it, &["features"])).or(declared)).into_iter();
        let own = names.filter_map(|name| at(self.top(), &["feature", name.as_str()?]));
        let omits_default = declared.and_then(|it| at(it, &["no-default-feature"])?.as_bool()) == Some(true);
        let features = own.chain((!omits_default).then(|| self.top())).rev();
        let targets = |feature| TARGETS.into_iter().filter_map(move |target| at(feature, &["target", target]));
        features.map(|feature| [feature].into_iter().chain(targets(feature)).collect()).collect()
    }

    fn tasks(&self, environment: &str) -> BTreeMap<&str, Node<'_>> {
        let mut tasks = BTreeMap::new();
        tasks.extend(self.layers(environment).concat().into_iter().flat_map(|layer| entries(at(layer, &["tasks"]))));
        tasks
    }

    fn environments(&self) -> BTreeSet<&str> {
        entries(at(self.top(), &["environments"])).into_iter().map(|(name, _)| name).chain([DEFAULT]).collect()
    }

    /// The environment that pixi chooses for a task, unless it takes the usual one.
    pub(super) fn environment_of(&self, name: &str) -> Option<String> {
        let owners =
            Vec::from_iter(self.environments().into_iter().filter_map(|it| Some((it, *self.tasks(it).get(name)?))));
        let declared = owners.iter().find_map(|(_, task)| text_at(task, "default-environment"));
        let only = if let [(owner, _)] = owners[..] { Some(owner) } else { None };
        declared.or(only).map(str::to_owned)
    }

    /// The functions for the `environment` that is sent. `usual` is that of a command that is no task.
    pub(super) fn functions(&self, environment: &str, usual: &str) -> String {
        let mut text = "describe_task() {\ncase $1 in\n".to_owned();
        let tasks = self.tasks(environment);
        for (name, task) in &tasks {
            let variables =
                describe(task, &tasks, environment).unwrap_or_else(|why| format!("task_obstacle={}", word(&why)));
            text += &format!("({}) {variables} ;;\n", word(name));
        }
        text += "*) false ;;\nesac\n}\nenvironment_of() {\ncase $1 in\n";
        for name in BTreeSet::from_iter(self.environments().into_iter().flat_map(|it| self.tasks(it).into_keys())) {
            text.extend(self.environment_of(name).map(|own| format!("({}) echo {} ;;\n", word(name), word(&own))));
        }
        text += &format!("*) echo ${{2:-{}}} ;;\nesac\n}}\nactivate_project() {{\n", word(usual));
        let features = self.layers(environment);
        for layers in &features {
            let scripts = layers.iter().rev().find_map(|layer| at(layer, &["activation", "scripts"]));
            for script in items(scripts).into_iter().filter_map(DeValue::as_str) {
                text += &format!(". \"$PIXI_PROJECT_ROOT\"/{} || exit\n", word(script));
            }
        }
        // Without `eval`, one value with a syntax error would break the whole launcher.
        let variables =
            String::from_iter(features.concat().into_iter().map(|it| exports(at(it, &["activation", "env"]))));
        text + &format!("eval {}\n}}", word(&variables))
    }
}

/// The assignments that describe a task, or why a job cannot run it.
fn describe(task: Node<'_>, tasks: &BTreeMap<&str, Node<'_>>, environment: &str) -> Result<String, String> {
    if at(task, &["clean-env"]).and_then(DeValue::as_bool) == Some(true) {
        return Err("has clean-env".to_owned());
    }
    let own = parameters(task);
    let fill = |text: &str| normalised(text, &own, environment).ok_or("has a template with more than its arguments");
    let mut dependencies = Vec::new();
    let is_alias = task.as_array().is_some();
    for dependency in items(at(task, &["depends-on"]).or(at(task, &["depends_on"])).or(is_alias.then_some(task))) {
        let name = dependency.as_str().or(text_at(dependency, "task")).unwrap_or_default();
        if let Some(other) = text_at(dependency, "environment").filter(|other| *other != environment) {
            return Err(format!("needs the environment {other} too, and a job has only one"));
        }
        let given = items(at(dependency, &["args"]));
        let mut words = Vec::from_iter([name].into_iter().chain(given.iter().filter_map(|it| it.as_str())));
        let wanted = tasks.get(name).map(|task| parameters(task)).unwrap_or_default();
        let value_of = |(name, default)| given.iter().find_map(|it| text_at(it, name)).or(default);
        words.extend(wanted.into_iter().skip(words.len() - 1).map_while(value_of));
        dependencies.push(quoted_line(&words.into_iter().map(fill).collect::<Result<Vec<_>, _>>()?));
    }
    let command = command_of(task);
    let text = if command.is_empty() { command } else { fill(&(exports(at(task, &["env"])) + &command))? };
    let declared = own.iter().map(|(name, default)| default.map_or((*name).to_owned(), |it| format!("{name}={it}")));
    Ok(format!(
        "task_parameters=({}) task_dependencies=({}) task_dir={} task_text={}",
        quoted_line(&Vec::from_iter(declared)),
        quoted_line(&dependencies),
        word(text_at(task, "cwd").unwrap_or_default()),
        word(&text)
    ))
}
