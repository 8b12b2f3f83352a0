//! Keeps the command and option names of earlier releases working. The old names are not in the help, and using them
//! causes no warning. The exception is `each --results`, which means something else in GNU parallel.
//!
//! Each old command is a row in [`SPELLINGS`]. It is rewritten to a command in [`super::tree`], plus any options needed
//! to restore the old behaviour, so there is only one implementation.
//!
//! The argument structs declare options under their old names, and each row lists how the new spelling differs. Those
//! changes are not applied when the old command is used, so `OLD --help` stays accurate.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::mem;

use clap::builder::UnknownArgumentValueParser;
use clap::{Arg, Command};
use mutirao_os::PROGRAM;

use OptionChange::{Always, Hidden, Moved, Renamed, Required};

/// How an option of the new spelling differs from the old one. Each variant starts with the old name, without dashes.
#[derive(Clone, Copy, Debug)]
pub(super) enum OptionChange {
    /// The option has a new name. The old one is still accepted, unless another option has taken it.
    Renamed(&'static str, &'static str),
    /// The option now belongs to the command named in the second field, and is refused here.
    Moved(&'static str, &'static str),
    /// The option is accepted, but hidden from the help.
    Hidden(&'static str),
    /// This flag is always set.
    Always(&'static str),
    /// The argument is now required, and gets this help text.
    Required(&'static str, &'static str),
}

/// Maps an old command to its replacement. The two are identical if only the options have changed.
#[derive(Debug)]
pub(super) struct Spelling {
    pub(super) old: &'static str,
    /// The new command, followed by any options that restore the old behaviour.
    pub(super) new: &'static str,
    pub(super) changes: &'static [OptionChange],
}

const fn row(old: &'static str, new: &'static str) -> Spelling {
    Spelling { old, new, changes: &[] }
}

const OUTPUT_DIR: &str = "output-dir";

/// All old spellings. If several match the start of a command line, the first one wins.
pub(super) const SPELLINGS: &[Spelling] = &[
    row("coordinator", "master"),
    row("status", "status").with(&[Renamed("wait", "timeout")]),
    row("history", "history").with(&[Renamed("state", "status")]),
    row("submit", "submit").with(&[Renamed("timeout", "job-timeout"), Renamed("follow", "redirect")]),
    row("each", "each").with(&[Renamed("timeout", "job-timeout"), Renamed("results", OUTPUT_DIR)]),
    row("jobs", "job ls --local --as-before").with(&[Always("list")]),
    row("result", "job show --as-before").with(&[
        Renamed("output", "follow"),
        Renamed("save", "output"),
        Renamed("save-dir", OUTPUT_DIR),
    ]),
    row("cancel", "job cancel"),
    row("kick", "job retry --local --as-before"),
    row("bury", "job bury"),
    row("batch results", "batch results").with(&[Renamed("dir", OUTPUT_DIR)]),
    row("batch", "batch show").with(&[Required("name", "The name of the batch")]),
    row("queue", "queue ls --local --as-before").with(&[Moved("weight", "queue set"), Moved("limit", "queue set")]),
    row("ps", "app ls"),
    row("run", "app run").with(&[Renamed("copies", "instances"), Renamed("dir", "workdir")]),
    row("scale", "app scale"),
    row("stop", "app rm"),
    row("logs", "app logs"),
    row("apply", "app apply"),
    row("elect", "lock run --as-before").with(&[
        Renamed("wait", "within"),
        Moved("every", "schedule run"),
        Moved("at", "schedule run"),
        Moved("cron", "schedule run"),
        Moved("zone", "schedule run"),
        Hidden("missed"),
    ]),
    row("lease ls", "lock ls --all"),
    row("lease reset", "schedule reset"),
    row("lease", "lock"),
    row("keys", "value ls"),
    row("read", "value show"),
    row("publish", "value set").with(&[Hidden("delete")]),
    row("watch", "value watch"),
    row("get", "setting ls"),
    row("set", "setting set --as-before"),
    row("members", "member group"),
    row("nodes", "member masters").with(&[Renamed("watch", "follow")]),
    row("workers", "member workers"),
    row("drain", "member drain --local"),
    row("resume", "member resume --local"),
    row("remove", "member rm"),
    row("lead", "member lead"),
    row("join", "member join"),
    row("leave", "member leave"),
    row("recover", "member recover"),
    row("resolve", "member resolve"),
    row("loans", "loan ls --local").with(&[Hidden("output")]),
    row("release", "loan end --local"),
    row("backend ls", "proxy ls"),
    row("backend add", "proxy add"),
    row("backend drain", "proxy drain").with(&[Renamed("timeout", "within"), Renamed("patience", "timeout")]),
    row("backend remove", "proxy rm"),
    row("backend", "proxy"),
    row("export", "proxy export").with(&[Renamed("watch", "follow")]),
    row("setup", "admin setup"),
    row("secret", "admin secret"),
    row("token revoke", "admin revoke"),
    row("token", "admin token"),
    row("cert", "admin cert").with(&[Renamed("dir", OUTPUT_DIR)]),
    row("backup", "admin backup"),
    row("restore", "admin restore"),
    row("check", "class check").with(&[Renamed("wait", "within")]),
    row("partner", "class partner"),
    row("manifest", "class manifest"),
    row("generate", "class generate"),
    row("compare", "class compare"),
    row("supervisor", "class supervisor").with(&[Renamed("out", OUTPUT_DIR)]),
    row("collector", "class collector").with(&[Renamed("out", OUTPUT_DIR)]),
    row("listen", "class record").with(&[Renamed("out", "output")]),
    row("replay", "class replay"),
    row("send", "tool send").with(&[Renamed("wait", "timeout")]),
    row("load", "tool load"),
    row("simulate", "tool simulate"),
    row("cluster", "tool cluster").with(&[Renamed("keep-dir", OUTPUT_DIR)]),
    row("webserver", "tool webserver"),
    row("completions", "tool completions"),
    row("man", "tool man"),
];

impl Spelling {
    const fn with(self, changes: &'static [OptionChange]) -> Spelling {
        Spelling { changes, ..self }
    }

    /// The words of the new command, without options.
    pub(super) fn command(&self) -> &'static str {
        self.new.split(" --").next().unwrap_or_default()
    }

    /// Whether the arguments start with this old command. If it has become a command group, like `batch`, it only
    /// matches when no subcommand or help flag follows.
    fn matches_args(&self, arguments: &[OsString], tree: &Command) -> bool {
        let count = self.old.split(' ').count();
        let begins = self.old.split(' ').eq(arguments.iter().take(count));
        let group = tree.find_subcommand(self.old).filter(|group| group.has_subcommands());
        let continues = |(group, next): (&Command, &OsString)| {
            group.find_subcommand(next).is_some() || next == "-h" || next == "--help"
        };
        let is_new = self.old == self.new || self.old == "join" && !super::lab::join::is_legacy_member_join(arguments);
        begins && !is_new && !group.zip(arguments.get(count)).is_some_and(continues)
    }
}

/// Replaces an old spelling at the beginning of `arguments`, and returns its row.
pub(super) fn rewrite(arguments: &mut Vec<OsString>, tree: &Command) -> Option<&'static Spelling> {
    let row = SPELLINGS.iter().find(|row| row.matches_args(arguments, tree))?;
    if row.old == "join" && std::io::stderr().is_terminal() {
        eprintln!(
            "note: an address alone moves a running master to another group. To join a lab, paste the whole \
             HOST:PORT/CODE that `{PROGRAM} invite` prints"
        );
    }
    arguments.splice(..row.old.split(' ').count(), row.new.split(' ').map(OsString::from));
    Some(row)
}

/// Applies the new spelling's option changes to the command at `path`, unless the user `typed` its old spelling.
pub(super) fn apply_option_changes(path: &str, command: &mut Command, typed: Option<&Spelling>) {
    if typed.is_some_and(|row| row.command() == path) {
        // The user typed the old spelling, so require a subcommand. The old `backend` maps to `proxy`, which on its own
        // would start a proxy.
        if command.has_subcommands() {
            *command = mem::take(command).subcommand_required(true);
        } else if path == "batch show" {
            // In `batch WORD NAME`, the word is a mistyped command and not a second batch.
            *command = mem::take(command).mut_arg("name", |name| name.num_args(1).action(clap::ArgAction::Set));
        }
        return;
    }
    let rows = SPELLINGS.iter().filter(|row| row.command() == path);
    let mut changes: Vec<OptionChange> = rows.flat_map(|row| row.changes).copied().collect();
    // Rename `--patience` to `--timeout`, except in commands that already have a `--timeout`, which limits the work
    // itself.
    if command.get_arguments().all(|arg| arg.get_long() != Some("timeout")) {
        changes.push(Renamed("patience", "timeout"));
    }
    *command = mem::take(command).mut_args(|arg| with_short_flag(changed(arg, &changes)));
}

fn changed(arg: Arg, changes: &[OptionChange]) -> Arg {
    let name = arg.get_long().unwrap_or(arg.get_id().as_str());
    let is_taken = |old: &str| changes.iter().any(|change| matches!(change, Renamed(_, new) if *new == old));
    match changes.iter().copied().find(|change| change.option() == name) {
        None => arg,
        Some(Renamed(old, new)) if is_taken(old) => arg.long(new),
        Some(Renamed(old, new)) => arg.long(new).alias(old),
        Some(Moved(_, command)) => {
            arg.hide(true).value_parser(UnknownArgumentValueParser::suggest(format!("it is an option of `{command}`")))
        }
        Some(Hidden(_)) => arg.hide(true),
        Some(Always(_)) => arg.hide(true).default_value("true"),
        Some(Required(_, help)) => arg.required(true).help(help),
    }
}

/// Adds the short names that mean the same in every command: `-f` streams, and `-o` writes a file.
fn with_short_flag(arg: Arg) -> Arg {
    let is_file = arg.get_value_names().is_some_and(|names| names == ["FILE"]);
    match arg.get_long() {
        Some("follow") => arg.short('f'),
        Some("output") if is_file => arg.short('o'),
        _ => arg,
    }
}

impl OptionChange {
    /// The old name of the option.
    pub(super) fn option(self) -> &'static str {
        let (Renamed(old, _) | Moved(old, _) | Hidden(old) | Always(old) | Required(old, _)) = self;
        old
    }
}

#[cfg(test)]
mod tests {
    use mutirao_cli_support::ProgramName;

    use super::*;
    use crate::cli::tests::parsed;

    /// Parses a command line and formats the result as text for comparison.
    fn meaning(line: &str) -> String {
        format!("{:?}", parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{line}: {error}")))
    }

    fn find<'a>(tree: &'a Command, path: &str) -> &'a Command {
        path.split(' ').fold(tree, |command, word| command.find_subcommand(word).expect(path))
    }

    /// Sample values for a command's required arguments.
    fn needed(path: &str) -> &'static str {
        match path {
            "job show" | "job cancel" | "job retry" | "job bury" => "a-1-1",
            "app scale" | "value set" | "setting set" => "x 2",
            "app run" | "lock run" => "x -- true",
            "member join" | "class check" | "tool send" | "tool load" => "127.0.0.1:1",
            "proxy export" => "nginx",
            "admin token" => "--secret-file x --role admin",
            "class partner" => "--generation seed",
            "class manifest" => "check",
            "class record" => "--read x",
            "class replay" => "x --port 1",
            "tool completions" => "bash",
            _ => {
                let tree = crate::cli::command(ProgramName::Node);
                let needs_one = find(&tree, path).get_positionals().any(Arg::is_required_set);
                if needs_one || ["submit", "admin revoke"].contains(&path) { "x" } else { "" }
            }
        }
    }

    #[test]
    fn every_old_spelling_is_the_same_command_as_its_new_one() {
        for row in SPELLINGS.iter().filter(|row| row.old != row.new && !["lease", "backend"].contains(&row.old)) {
            let needed = needed(row.command());
            let always = row.changes.iter().filter(|change| matches!(change, Always(_)));
            let always: String = always.map(|change| format!("--{} ", change.option())).collect();
            assert_eq!(meaning(&format!("{} {always}{needed}", row.old)), meaning(&format!("{} {needed}", row.new)));
        }
    }

    #[test]
    fn every_change_names_an_option_that_the_old_spelling_shows_in_its_help() {
        let tree = crate::cli::declared_tree();
        for row in SPELLINGS {
            let help = parsed(&format!("node {} --help", row.old)).unwrap_err();
            assert_eq!(help.kind(), clap::error::ErrorKind::DisplayHelp, "{row:?}");
            for change in row.changes {
                let is_it = |arg: &Arg| arg.get_long().unwrap_or(arg.get_id().as_str()) == change.option();
                assert!(find(&tree, row.command()).get_arguments().any(is_it), "{row:?}");
                let is_still_a_command = tree.find_subcommand(row.old.split(' ').next().unwrap()).is_some();
                assert!(is_still_a_command || help.to_string().contains(&format!("--{}", change.option())), "{row:?}");
            }
        }
    }

    #[test]
    fn old_options_mean_what_their_new_names_mean() {
        for (old, new) in [
            (
                "result a-1-1 --wait --output --save x --save-dir d",
                "job show a-1-1 --as-before --wait -f -o x --output-dir d",
            ),
            ("submit x --timeout 5 --follow --patience 1", "submit x --job-timeout 5 --redirect --patience 1"),
            ("run x --copies 2 --patience 1 -- true", "app run x --instances 2 --timeout 1 -- true"),
            ("run x --copies 2 --patience 1 -- true", "app run x --copies 2 --patience 1 -- true"),
            ("elect x --wait 3 -- true --wait", "lock run x --as-before --within 3 -- true --wait"),
            ("backend drain x --timeout 5 --patience 1", "proxy drain x --within 5 --timeout 1"),
            ("status --wait 1", "status --timeout 1"),
            ("batch --json x --wait", "batch show x --wait --json"),
        ] {
            assert_eq!(meaning(old), meaning(new), "{old}");
        }
        assert_eq!(
            meaning("queue x --limit 1").replace("Ls(", "Set("),
            meaning("queue set x --limit 1 --local --as-before")
        );
    }

    #[test]
    fn new_spellings_refuse_what_belongs_to_another_command() {
        let refusal = |line: &str| parsed(&format!("node {line}")).unwrap_err().to_string();
        assert!(refusal("lock run x --every 1 -- true").contains("`schedule run`"));
        assert!(refusal("queue ls x --weight 2").contains("`queue set`"));
        assert!(refusal("schedule run x -- true").contains("--every"));
        assert!(refusal("queue set x").contains("--weight"));
        assert!(refusal("batch show").contains("<NAME>"));
        assert!(refusal("backend").contains("requires a subcommand"));
    }
}
