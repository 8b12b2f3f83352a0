//! Selects the node that a command asks. All such commands accept `--to HOST:PORT` or a list of masters, and read
//! `NODE_TO`. Those without other arguments also accept a plain address, and so do `call` and `tool send`.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use mutirao_cli_support::credentials;
use mutirao_cli_support::option_types::Span;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_client::masters::{Masters, parse_addresses};
use mutirao_client::question::{AGREEMENT, Answer, question};
use mutirao_wire::{Address, AddressError, Body};
use serde_json::Value;

use super::output::command_output::{CommandOutput, Form};

/// Node to ask if none is given.
pub(super) const DEFAULT_NODE: &str = "127.0.0.1:9101";

const TWO_NODES: &str = "HOST:PORT and --to both name a node; expected only one of them";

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

/// Reads `--to`, where a host alone has the default port. Elsewhere such a word could be anything else.
pub(super) fn with_default_port(text: &str) -> Result<Named, AddressError> {
    let (_, port) = DEFAULT_NODE.rsplit_once(':').expect("it has a port");
    let complete = |word: &str| {
        // A number alone is a port of this machine.
        let is_host = word.ends_with(']') || !(word.contains(':') || word.bytes().all(|byte| byte.is_ascii_digit()));
        if is_host { format!("{word}:{port}") } else { word.to_owned() }
    };
    text.parse().or_else(|error| Vec::from_iter(text.split([',', ' ']).map(complete)).join(",").parse().or(Err(error)))
}

#[derive(Args, Debug)]
struct TypedTo {
    /// Master to connect to; on a machine in a lab, the default is the lab's master. Repeat it or use commas to list
    /// fallbacks in the same cluster
    #[arg(long, env = "NODE_TO", value_name = "HOST:PORT", default_value = DEFAULT_NODE, value_parser = with_default_port)]
    to: Vec<Named>,

    /// Connection timeout; also applies to each reply that is expected immediately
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
    /// Whether `--to` was on the command line.
    is_typed: bool,
    /// Whether nothing has named a master: neither `--to`, nor its variable, nor a lab.
    is_usual: bool,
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
        let named = Named(to.into_iter().flat_map(|named| named.0).collect());
        let is_default =
            matches.try_contains_id("to").is_ok() && matches.value_source("to") == Some(ValueSource::DefaultValue);
        let is_usual = is_default && !super::lab::stored::names_masters();
        Ok(ToArgs { is_typed: is_typed(matches, "to"), is_usual, ..ToArgs::of(named, patience) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        ToArgs::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl ToArgs {
    pub(super) fn of(Named(all): Named, patience: Span) -> ToArgs {
        let to = all[0].clone();
        ToArgs { masters: Masters::new(to.clone(), all), to, patience, is_typed: false, is_usual: false }
    }

    /// Whether the address is only the usual one, which nobody has chosen.
    pub(super) fn is_usual(&self) -> bool {
        self.is_usual
    }

    /// For a command whose arguments may begin with the address: removes that, and returns the node to ask.
    /// `is_call`: see [`leading_address`].
    pub(super) fn or_first_of(&self, words: &mut &[String], is_call: bool) -> Result<ToArgs, &'static str> {
        let Some(named) = leading_address(words, is_call, self.is_typed) else { return Ok(self.clone()) };
        *words = &words[1..];
        if self.is_typed { Err(TWO_NODES) } else { Ok(ToArgs::of(named, self.patience)) }
    }

    /// The address for a command that talks to one node. Of several, it is the first one that is there.
    pub(super) fn first_there(&self) -> Address {
        let mut talk = self.masters.connection(CHOICE_PATIENCE, Credentials::default());
        if self.masters.are_several() {
            // If none is there, the command reports that of the first.
            let _: Result<(), _> = talk.connect();
        }
        talk.address().clone()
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
        self.open().join(None)
    }
}

/// The node that gets a single request, and the form of its answer.
#[derive(Args, Debug)]
pub(super) struct RequestArgs {
    #[command(flatten)]
    pub(super) to: ToArgs,

    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl RequestArgs {
    pub(super) fn form(&self) -> Form {
        Form::here(self.json)
    }

    /// Sends a request that the group may have to agree on, and prints the answer. Returns the exit code.
    pub(super) fn ask_group<T: Answer>(&self, body: Body, text: impl FnOnce(T) -> String) -> u8 {
        CommandOutput::answer(question(&mut self.to.open(), body, AGREEMENT), Form::here(self.json), text).print()
    }
}

/// Selects the node for a command that has no other arguments.
#[derive(Args, Clone, Debug)]
pub(super) struct NodeArgs {
    /// Master to connect to; same as --to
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

/// The address with which the words of `call` or the lines of `tool send` begin. A number is a port, unless `--to` names
/// the node. In a call it can also be a service, which is followed by JSON or by nothing.
fn leading_address(words: &[String], is_call: bool, has_to: bool) -> Option<Named> {
    let first = words.first()?;
    let is_service = || is_call && words.get(1).is_none_or(|next| serde_json::from_str::<Value>(next).is_ok());
    if !first.contains(':') && (has_to || is_service()) { None } else { first.parse().ok() }
}

/// The masters that a command asks, wherever its line names them.
pub(super) fn asked(matches: &ArgMatches) -> Vec<Address> {
    let leading = |id, is_call| {
        let words: Vec<String> = matches.try_get_many::<String>(id).ok()??.cloned().collect();
        leading_address(&words, is_call, false)
    };
    let address = matches.try_get_raw("address").ok().flatten().and_then(|mut raw| raw.next()?.to_str()?.parse().ok());
    let to = matches.try_get_many::<Named>("to").ok().flatten().into_iter().flatten();
    match address.or_else(|| leading("words", true)).or_else(|| leading("lines", false)) {
        Some(named) if !is_typed(matches, "to") => named.0,
        _ => to.flat_map(|named| named.0.clone()).collect(),
    }
}

fn is_typed(matches: &ArgMatches, id: &str) -> bool {
    matches.try_contains_id(id).is_ok() && matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Whether a word was surely meant as an address. A key such as `user:42` only has the form of one.
pub(super) fn is_plain_address(word: &str) -> bool {
    word.replacen("localhost:", "127.0.0.1:", 1).parse::<SocketAddr>().is_ok()
}

/// Why the command line is refused, if it names a node twice, or has an address where the command expects a name. Old
/// spellings have always taken that as the name.
pub(super) fn misplaced_address(mut matches: &ArgMatches, is_old: bool) -> Option<String> {
    while let Some((_, below)) = matches.subcommand() {
        matches = below;
    }
    if is_typed(matches, "to") {
        return is_typed(matches, "address").then(|| TWO_NODES.to_owned());
    }
    // These arguments take any text, and so the parser does not refuse an address.
    let mut names = ["prefix", "setting", "job_id"].into_iter().filter_map(|id| matches.try_get_raw(id).ok()??.next());
    let name = names.next()?.to_str()?;
    (!is_old && is_plain_address(name)).then(|| {
        format!(
            "{name} would be taken as a name; to ask that node, write --to {name}. With --to, it is accepted as a name"
        )
    })
}

/// Tells of `--to` if the parser has refused an address, and the command has that option.
pub(super) fn with_address_tip(mut error: clap::Error, tree: &Command, typed: &[String]) -> clap::Error {
    let command = typed.iter().skip(1).fold(tree, |command, word| command.find_subcommand(word).unwrap_or(command));
    let refused = [ContextKind::InvalidValue, ContextKind::InvalidArg].into_iter().filter_map(|kind| error.get(kind));
    if let Some(address) = refused.map(ToString::to_string).find(|word| is_plain_address(word))
        && command.get_arguments().any(|arg| arg.get_long() == Some("to"))
    {
        let tip = StyledStr::from(format!("to ask the node at this address, write --to {address}"));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error
}

#[cfg(test)]
mod tests {
    use crate::cli::tests::parsed;

    #[test]
    fn an_address_in_the_place_of_a_name_is_answered_with_to() {
        for command in ["value ls", "value watch", "setting ls", "app ls", "queue ls", "batch ls", "job show"] {
            let error = parsed(&format!("node {command} 127.0.0.1:9102")).unwrap_err().to_string();
            assert!(error.contains("write --to 127.0.0.1:9102"), "{command}: {error}");
        }
        for line in ["keys 127.0.0.1:9102", "value ls user:42", "value ls 127.0.0.1:9102 --to a:1"] {
            parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn every_command_that_asks_a_node_takes_to_and_those_without_arguments_an_address() {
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

    #[test]
    fn a_host_alone_has_the_default_port() {
        let named = super::with_default_port("lab-1, b:7,10.0.0.2,[::1]").unwrap();
        assert_eq!(named, "lab-1:9101,b:7,10.0.0.2:9101,[::1]:9101".parse().unwrap());
        assert_eq!(super::with_default_port("9102,lab"), "127.0.0.1:9102,lab:9101".parse());
        assert!(super::with_default_port("65536").is_err() && super::with_default_port("").is_err());
    }

    #[test]
    fn a_port_alone_is_accepted_as_an_address() {
        for command in [
            "--peer",
            "worker --master",
            "status",
            "job ls --to",
            "member join",
            "proxy --service web --registry",
            "class partner --generation seed --peer",
            "class record --port 0 --to",
        ] {
            parsed(&format!("node {command} 9102")).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
    }

    #[test]
    fn a_leading_number_is_a_port_unless_it_can_be_meant_otherwise() {
        let is_port = |line: &str, is_call, has_to| {
            super::leading_address(&Vec::from_iter(line.split(' ').map(str::to_owned)), is_call, has_to).is_some()
        };
        assert!(is_port("9102 primes.count {}", true, false) && is_port("9102 {}", false, false));
        assert!(!is_port("42", true, false) && !is_port("42 {}", true, false), "a service");
        assert!(!is_port("42", false, true), "a line");
    }
}
