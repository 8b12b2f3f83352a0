//! Selects the node that a command asks. All such commands accept `--to HOST:PORT`, or a list of masters.
//! Commands without other arguments
//! also accept a plain address, and a few always take the address as their first argument.

use std::env;
use std::ffi::OsString;
use std::str::FromStr;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use mutirao_api::ask::AskError;
use mutirao_api::connection::Connection;
use mutirao_api::credentials::Credentials;
use mutirao_api::masters::{Masters, parse_addresses};
use mutirao_api::question::{AGREEMENT, Answer, question};
use mutirao_command::credentials;
use mutirao_command::values::Span;
use mutirao_wire::{Address, AddressError, Body};

use super::output::command_output::{CommandOutput, Form};

/// The commands whose first argument is the address.
const ADDRESS_FIRST: [&str; 4] = ["call", "loans", "send", "status"];

/// Node to ask if none is given.
pub(super) const DEFAULT_NODE: &str = "127.0.0.1:9101";

/// How long each of several nodes may take to answer when the first one that is there is chosen.
const CHOICE_PATIENCE: Duration = Duration::from_secs(3);

/// One value of `--to`: masters, separated by commas or spaces. It is never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Named(pub(super) Vec<Address>);

impl FromStr for Named {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Named, AddressError> {
        parse_addresses(text).map(Named)
    }
}

/// Parses the address of a command that talks to one node. Of several, it takes the first one that is there.
pub(super) fn first_there(text: &str) -> Result<Address, AddressError> {
    let all = parse_addresses(text)?;
    let mut talk = Masters::new(all[0].clone(), all).connection(CHOICE_PATIENCE, Credentials::default());
    if talk.masters().are_several() {
        // If none is there, the command reports that of the first.
        let _: Result<(), _> = talk.connect();
    }
    Ok(talk.address().clone())
}

#[derive(Args, Debug)]
struct TypedTo {
    /// The master to ask; repeat it or separate several by commas to name alternatives in the same cluster
    #[arg(long, env = "NODE_TO", value_name = "HOST:PORT", default_value = DEFAULT_NODE)]
    to: Vec<Named>,

    /// How long to wait for a connection, and for each answer that is due at once
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    patience: Span,
}

/// The nodes that a command asks.
#[derive(Clone, Debug)]
pub(super) struct ToArgs {
    /// The first one that was named.
    pub(super) to: Address,
    pub(super) patience: Span,
    /// All that are known, shared by the connections of the command.
    masters: Masters,
}

impl Args for ToArgs {
    fn augment_args(command: Command) -> Command {
        TypedTo::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        TypedTo::augment_args_for_update(command)
    }
}

impl FromArgMatches for ToArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ToArgs, clap::Error> {
        let TypedTo { to, patience } = TypedTo::from_arg_matches(matches)?;
        Ok(ToArgs::of(Named(to.into_iter().flat_map(|named| named.0).collect()), patience))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        ToArgs::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl ToArgs {
    pub(super) fn of(Named(all): Named, patience: Span) -> ToArgs {
        let to = all[0].clone();
        ToArgs { masters: Masters::new(to.clone(), all), to, patience }
    }

    /// For a command about the node itself, which no other one can answer in its place.
    pub(super) fn only_first(&self) -> ToArgs {
        ToArgs::of(Named(vec![self.to.clone()]), self.patience)
    }

    /// A conversation with the first node that is there. It does not connect yet.
    pub(super) fn open(&self) -> Connection {
        self.open_at(&self.to)
    }

    /// Like [`ToArgs::open`], beginning with this master.
    pub(super) fn open_at(&self, master: &Address) -> Connection {
        credentials::connection(master, self.patience.0).among(&self.masters)
    }

    /// A conversation with the first master that is there, which has been asked for the others.
    pub(super) fn join(&self) -> Result<Connection, AskError> {
        self.join_for(None)
    }

    /// Like `join`, but passes over masters that are too old for this option of a job.
    pub(super) fn join_for(&self, newer_option: Option<&'static str>) -> Result<Connection, AskError> {
        let mut talk = self.open();
        talk.require(newer_option)?;
        talk.connect()?;
        talk.hang_up();
        talk.look_around();
        Ok(talk)
    }
}

/// The node that gets a single request, and the form of its answer.
#[derive(Args, Debug)]
pub(super) struct RequestArgs {
    #[command(flatten)]
    pub(super) to: ToArgs,

    /// Print the node's answer unchanged
    #[arg(long)]
    pub(super) json: bool,
}

impl RequestArgs {
    /// Sends a request that the group may have to agree on, and prints the answer. Returns the exit code.
    pub(super) fn ask_group<T: Answer>(&self, body: Body, text: impl FnOnce(T) -> String) -> u8 {
        CommandOutput::answer(question(&mut self.to.open(), body, AGREEMENT), Form::here(self.json), text).print()
    }
}

/// Selects the node for a command that has no other arguments.
#[derive(Args, Clone, Debug)]
pub(super) struct NodeArgs {
    /// The master to ask, the same as --to
    #[arg(value_name = "HOST:PORT")]
    address: Option<Named>,

    #[command(flatten)]
    to: ToArgs,
}

impl NodeArgs {
    /// The node to ask, from either argument.
    pub(super) fn to(&self) -> ToArgs {
        self.address.clone().map_or_else(|| self.to.clone(), |named| ToArgs::of(named, self.to.patience))
    }
}

/// Whether the command line names a node both by plain address and by `--to`.
pub(super) fn names_two_nodes(mut matches: &ArgMatches) -> bool {
    while let Some((_, below)) = matches.subcommand() {
        matches = below;
    }
    let typed =
        |id: &str| matches.try_contains_id(id).is_ok() && matches.value_source(id) == Some(ValueSource::CommandLine);
    typed("address") && typed("to")
}

/// Adds `--to` to the commands whose first argument is the address.
pub(super) fn with_to(mut command: Command) -> Command {
    let to = Arg::new("node")
        .long("to")
        .value_name("HOST:PORT")
        .help("The node to ask, instead of HOST:PORT as the first argument");
    for command in command.get_subcommands_mut().filter(|command| ADDRESS_FIRST.contains(&command.get_name())) {
        *command = std::mem::take(command).arg(to.clone());
    }
    command
}

/// For commands that take the address first: moves the value of `--to` to the first argument. `status` without an
/// address asks the default node.
pub(super) fn address_first(mut words: Vec<OsString>) -> Vec<OsString> {
    let command = words.get(1).and_then(|word| word.to_str()).unwrap_or_default();
    if !ADDRESS_FIRST.contains(&command) {
        return words;
    }
    let is_status = command == "status";
    let is_to = |word: &OsString| word.to_str().is_some_and(|word| word == "--to" || word.starts_with("--to="));
    let mut from = 2;
    while let Some(at) = words.iter().skip(from).take_while(|word| *word != "--").position(is_to).map(|at| at + from) {
        let word = words[at].to_string_lossy().into_owned();
        let address = match word.strip_prefix("--to=") {
            Some(address) => OsString::from(address),
            None if at + 1 < words.len() => words.remove(at + 1),
            // The parser reports the missing value.
            None => return words,
        };
        words.remove(at);
        words.insert(2, address);
        from += 1;
    }
    let takes_value = |word: &str| word.starts_with("--") && !word.contains('=') && !["--json", "--"].contains(&word);
    let is_option =
        |pair: &[OsString]| pair[1].to_string_lossy().starts_with('-') || takes_value(&pair[0].to_string_lossy());
    if is_status && words[1..].windows(2).all(is_option) {
        let named = env::var_os("NODE_TO").filter(|value| !value.is_empty());
        words.insert(2, named.unwrap_or_else(|| DEFAULT_NODE.into()));
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(line: &str) -> String {
        let words = address_first(line.split(' ').map(OsString::from).collect());
        words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn to_takes_the_place_of_the_first_argument() {
        for (typed, meant) in [
            ("node status --to a:1", "node status a:1"),
            ("node call x.y --timeout 5 --to=a:1 {}", "node call a:1 x.y --timeout 5 {}"),
            ("node send --follow --to a:1 EVENTS", "node send a:1 --follow EVENTS"),
            ("node loans a:1 --follow", "node loans a:1 --follow"),
            ("node status --to", "node status --to"),
            ("node status --to a:1 --to b:1", "node status b:1 a:1"),
            ("node submit --to a:1 x", "node submit --to a:1 x"),
            ("node send a:1 -- --to b:1", "node send a:1 -- --to b:1"),
            ("node", "node"),
        ] {
            assert_eq!(rewritten(typed), meant, "{typed}");
        }
    }

    #[test]
    fn every_command_that_asks_a_node_takes_to_and_those_without_arguments_an_address() {
        let parsed = crate::cli::tests::parsed;
        for command in ["jobs", "workers", "members", "leave", "recover", "lease ls", "loans", "status"] {
            for line in [format!("node {command} a:1"), format!("node {command} --to a:1")] {
                parsed(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
            }
            assert!(parsed(&format!("node {command} a:1 --to b:1")).is_err(), "{command}: two nodes");
            assert!(parsed(&format!("node {command} a")).unwrap_err().to_string().contains("has no port"));
        }
        for line in
            ["call --to a:1", "call --to a:1 x.y {}", "send --to a:1 LOAD", "why --to a:1 w", "get --to a:1 hold"]
        {
            parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}
