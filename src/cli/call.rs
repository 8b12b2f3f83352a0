//! `mutirao call`: calls a service and prints the result; without a service, lists the available ones.

use std::time::Duration;

use clap::Args;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, CommandError, credentials};
use mutirao_client::ask::{AskError, NodeReply, RequestChannel, ask, follow_redirects, unexpected};
use mutirao_client::command_result;
use mutirao_client::question::question;
use mutirao_wire::text::printable;
use mutirao_wire::{
    Address, Body, Broadcast, BroadcastAnswer, Call, DEFAULT_CALL, Instance, Json, MAX_CALL, ServiceOffer,
};

use super::submit::work::{ServiceMethod, parse_json};
use crate::cli::exit;
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{self, TableColumns};

/// Options of `mutirao call`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(mut_arg("connection_timeout", |arg| crate::cli::node_args::as_patience(arg).default_value("5").help(TIMEOUT_HELP)))]
pub(crate) struct CallArgs {
    /// Service and method to call, and its parameters as any JSON value; without them, the available services are
    /// listed. The first argument may be HOST:PORT, the same as --to
    #[arg(value_names = ["SERVICE.METHOD", "PARAMS"], num_args = 0..)]
    words: Vec<String>,

    /// Call the method on every node that offers it, and print the id and the result of each
    #[arg(long)]
    all: bool,

    /// Time limit of the call [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = DurationArg::within(Duration::from_millis(1), MAX_CALL, "1 ms to 1 h"))]
    timeout: Option<DurationArg>,

    #[command(flatten)]
    request: RequestArgs,
}

const TIMEOUT_HELP: &str =
    "How long to wait for a connection, and for the node's answer after the time limit of the call";

const EXAMPLES: &str = "\
Examples:
  node call                                    lists all services
  node call system.info --to 127.0.0.1:9102
  node call system.info --all
  node call primes.count '{\"n\":1000}' --timeout 5

This command never repeats a call whose answer was lost, because the call may
have been executed. It follows up to three redirects of busy nodes.

A result is limited to 60 KiB. If shell.run prints more, only the end is kept,
standard error reports how much is missing, and the exit code is 1. To
get all output:
  node submit --wait shell.run -- COMMAND";

/// Makes the call and prints its result, or lists the available services.
pub(crate) fn run(args: &CallArgs) -> CliResult {
    let (to, wanted) = args.parse_words().map_err(CommandError::usage)?;
    let mut open =
        |address: &Address| Box::new(credentials::connection(address, to.timeout.0)) as Box<dyn RequestChannel>;
    let mut first = open(&to.first_reachable());
    let output = match wanted {
        Some(call) if args.all => broadcast(first.as_mut(), call, args.request.style())?,
        wanted => format_reply(call(first, wanted, &mut open), args.request.style()),
    };
    Ok(output.print())
}

impl CallArgs {
    /// Parses the positional arguments into the target node and the call. clap cannot do this, because the leading
    /// address is optional.
    fn parse_words(&self) -> Result<(ToArgs, Option<Call>), String> {
        let mut words = &self.words[..];
        let to = self.request.to.or_leading_address(&mut words, true)?;
        let (target, params) = match words {
            [] if self.all => return Err("--all needs SERVICE.METHOD".to_owned()),
            [] => return Ok((to, None)),
            [target] => (target, None),
            [target, params] => (target, Some(params)),
            [_, _, more, ..] => {
                return Err(format!("unexpected argument '{more}'; expected PARAMS in one pair of quotes"));
            }
        };
        let ServiceMethod { service, method } =
            target.parse().map_err(|why| format!("invalid SERVICE.METHOD '{target}': {why}"))?;
        let params =
            params.map_or(Ok(Json::null()), |text| parse_json(text)).map_err(|why| format!("invalid PARAMS: {why}"))?;
        let timeout = self.timeout.map_or(DEFAULT_CALL, |duration| duration.0);
        Ok((to, Some(Call { service, method, params, timeout, hops: 0, ignored: None })))
    }
}

/// Calls the method on all nodes. The command fails if any node's result is missing.
fn broadcast(channel: &mut dyn RequestChannel, call: Call, style: OutputStyle) -> CliResult<CommandOutput> {
    let Call { service, method, params, timeout, .. } = call;
    let request = Broadcast { service, method, params, timeout, role: None, local: false, ignored: None };
    let (lines, answer): (_, BroadcastAnswer) = question(channel, Body::Broadcast(Box::new(request)), timeout)?;
    let mut out = String::new();
    let mut errors = Vec::new();
    for node in answer.results {
        match node.error {
            Some(error) => errors.push(printable(&format!("{}: {error}", node.server_id))),
            None => {
                out +=
                    &format!("{} {}\n", node.server_id, style.value(node.result.as_ref().map_or("null", Json::as_str)))
            }
        }
    }
    errors.extend((out.is_empty() && errors.is_empty()).then(|| "no node offers this method".to_owned()));
    errors.extend(
        (answer.omitted > 0)
            .then(|| format!("{} results were omitted because the response was too large", answer.omitted)),
    );
    let out = if style.json { style.value(&lines.concat()) + "\n" } else { out };
    Ok(CommandOutput { out, ..CommandOutput::default() }.with_errors(errors))
}

fn call(
    mut channel: Box<dyn RequestChannel>,
    wanted: Option<Call>,
    open: &mut dyn FnMut(&Address) -> Box<dyn RequestChannel>,
) -> Result<(Box<dyn RequestChannel>, NodeReply), AskError> {
    let Some(call) = wanted else {
        return ask(channel.as_mut(), Body::Calls, Duration::ZERO).map(|reply| (channel, reply));
    };
    let answered = follow_redirects(channel.as_mut(), open, &mut |channel, hops| {
        ask(channel, Body::Call(Box::new(Call { hops, ..call.clone() })), call.timeout)
    });
    answered.map(|(other, reply)| (other.unwrap_or(channel), reply))
}

fn format_reply(outcome: Result<(Box<dyn RequestChannel>, NodeReply), AskError>, style: OutputStyle) -> CommandOutput {
    let (channel, reply) = match outcome {
        Ok(answered) => answered,
        Err(error) => return CommandOutput::error(error),
    };
    match &reply.message.body {
        Body::CallAnswer(answer) => {
            let text = if style.json { &reply.line } else { answer.result.as_str() };
            CommandOutput::line(style.value(text), exit::OK)
                .with_errors(command_result::truncation_note(&answer.result))
        }
        Body::CallsAnswer { .. } if style.json => CommandOutput::line(style.value(&reply.line), exit::OK),
        Body::CallsAnswer { instances, .. } => CommandOutput::line(offers(instances, style), exit::OK),
        _ => CommandOutput::error(unexpected(channel.address(), &reply.line)),
    }
}

/// Columns of the service list, with one row for each service of each provider.
const OFFERS: TableColumns =
    TableColumns { titles: &["SERVICE", "METHODS", "WHERE", "BY"], numbers: &[], droppable: &[2], coloured: None };

/// The columns used if any service has a version or a description.
const DESCRIBED_OFFERS: TableColumns =
    TableColumns { titles: &["SERVICE", "METHODS", "WHERE", "BY", "VERSION", "DESCRIPTION"], ..OFFERS };

fn offers(instances: &[Instance], style: OutputStyle) -> String {
    let mut rows: Vec<[String; 6]> = Vec::new();
    for instance in instances {
        let by = table::name_and_id(Some(&instance.name), Some(instance.server_id.tag()));
        for offer in &instance.services {
            let place = instance.place.as_str().to_owned();
            let version = offer.version().unwrap_or_default().to_owned();
            let description = offer.description().unwrap_or_default().to_owned();
            rows.push([offer.name.to_string(), methods(offer), place, by.clone(), version, description]);
        }
    }
    if rows.is_empty() {
        return "no service is offered here; start a worker or a master with --services DIR".to_owned();
    }
    rows.sort();
    let is_described = rows.iter().any(|[.., version, description]| !version.is_empty() || !description.is_empty());
    table::grid(if is_described { &DESCRIBED_OFFERS } else { &OFFERS }, &rows, style.viewport()).join("\n")
}

/// Formats a service's methods as in `list, read*`, where an asterisk marks an idempotent method.
fn methods(offer: &ServiceOffer) -> String {
    if offer.methods.is_empty() {
        return "(any)".to_owned();
    }
    let star = |method| if offer.idempotent.contains(method) { "*" } else { "" };
    let names: Vec<String> = offer.methods.iter().map(|method| format!("{method}{}", star(method))).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode, redirect};
    use mutirao_wire::{CallAnswer, ErrorAnswer, ErrorCode, Place, ServerId, ServiceName};

    use super::*;

    const PLAIN: OutputStyle = OutputStyle { json: false, terminal: false, colour: false };

    #[derive(Parser, Debug)]
    struct CallCommandLine {
        #[command(flatten)]
        call: CallArgs,
    }

    fn run(words: &[&str], steps: impl IntoIterator<Item = ScriptStep>) -> (CommandOutput, Vec<Body>) {
        let args = CallCommandLine::try_parse_from(["call"].iter().chain(words))
            .unwrap_or_else(|error| panic!("{error}"))
            .call;
        let script = ScriptedNode::new("a:1", steps);
        let (to, wanted) = args.parse_words().unwrap();
        let outcome = call(Box::new(script.at(&to.to)), wanted, &mut |address| Box::new(script.at(address)));
        (format_reply(outcome, PLAIN), script.requests())
    }

    fn result(json: &str) -> ScriptStep {
        let result = Json::new(json).unwrap();
        let served_by = ServerId::new("s").unwrap();
        ScriptStep::Answer(Body::CallAnswer(Box::new(CallAnswer { result, served_by, reason: None })))
    }

    #[test]
    fn a_call_prints_its_result_wherever_it_was_served() {
        let words = ["a:1", "primes.count", "{\"TO\":10}", "--timeout", "2"];
        let (shown, messages) = run(&words, [redirect("b:1", 1), result("4")]);
        assert_eq!((shown.out.as_str(), shown.code), ("4\n", exit::OK));
        let calls: Vec<_> = messages
            .iter()
            .map(|body| match body {
                Body::Call(call) => (call.params.as_str(), call.timeout.as_secs(), call.hops),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(calls, [("{\"TO\":10}", 2, 0), ("{\"TO\":10}", 2, 1)]);
    }

    #[test]
    fn a_call_whose_answer_is_lost_is_not_repeated() {
        let (shown, messages) = run(&["a:1", "x"], [ScriptStep::Close]);
        assert_eq!((shown.code, messages.len()), (exit::FAILURE, 1));
    }

    #[test]
    fn an_error_is_one_sentence() {
        let none = ErrorAnswer::new("CALL", ErrorCode::NoService, "nobody offers x");
        let (shown, _) = run(&["a:1", "x"], [ScriptStep::Answer(Body::Error(Box::new(none)))]);
        assert_eq!(shown.err, "error: a:1 refused: nobody offers x (NO_SERVICE)\n");
    }

    #[test]
    fn without_a_service_it_lists_the_services_and_their_providers() {
        let name = |text: &str| ServiceName::new(text).unwrap();
        let offer = |service: &str, methods: &[&str], idempotent: &[&str]| ServiceOffer {
            name: name(service),
            methods: methods.iter().map(|text| name(text)).collect(),
            idempotent: idempotent.iter().map(|text| name(text)).collect(),
        };
        let server_id = ServerId::new("3fa9c1d2-0000-4000-8000-000000000000").unwrap();
        let services = vec![offer("files", &["list", "read"], &["read"]), offer("any", &[], &[])];
        let instance = Instance { server_id: server_id.clone(), name: "w1".to_owned(), place: Place::Worker, services };
        let listing = |instances| ScriptStep::Answer(Body::CallsAnswer { server_id: server_id.clone(), instances });
        let (shown, messages) = run(&["a:1"], [listing(vec![instance])]);
        assert_eq!(messages, [Body::Calls]);
        let lines: Vec<String> =
            shown.out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(
            lines,
            ["SERVICE METHODS WHERE BY", "any (any) worker w1 3fa9c1d2", "files list, read* worker w1 3fa9c1d2"]
        );
        let (shown, _) = run(&["a:1"], [listing(Vec::new())]);
        assert!(shown.out.contains("no service is offered") && shown.code == exit::OK);
    }

    #[test]
    fn bad_arguments_are_refused() {
        for (words, what) in [
            (&["a:1", "x", "{"][..], "not JSON"),
            (&["a:1", "x", "--timeout", "2h"], "1 ms to 1 h"),
            (&["a:1", "--to", "b:1"], "both name a node"),
            (&["--all"], "needs SERVICE.METHOD"),
            (&["x", "1", "2"], "unexpected argument"),
        ] {
            let line = CallCommandLine::try_parse_from(["call"].iter().chain(words)).map_err(|error| error.to_string());
            let error = line.and_then(|line| line.call.parse_words()).unwrap_err();
            assert!(error.contains(what), "{words:?}: {error}");
        }
    }
}
