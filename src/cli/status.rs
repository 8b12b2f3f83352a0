//! `mutirao status`: shows a node's identity, load and peers.

use std::time::{Duration, Instant};

use clap::Args;
use mutirao_cli_support::{CliResult, credentials};
use mutirao_client::ask::{AskError, excerpt};
use mutirao_client::connection::{Connection, ConnectionError};
use mutirao_client::question::{WithLines, each_page, question};
use mutirao_wire as wire;
use mutirao_wire::text::{counted, printable};
use mutirao_wire::time::age_text;
use mutirao_wire::{
    Address, Body, ElectAnswer, GroupRole, HelloAnswer, LoadAnswer, LoadReport, Message, NodeEntry, NodesAnswer,
    NodesQuery, Permille, Status,
};
use serde_json::{Value, json};

use crate::cli::node::view::millis;
use crate::cli::node_args::NodeArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{self, PeerRow, Viewport, rtt_text};

/// Maximum number of registry entries that are requested, in case a peer repeats its pages forever.
const MAX_ENTRIES: usize = if cfg!(test) { 1000 } else { 100_000 };

/// Time limit for the answer to `HELLO`. Other implementations often ignore unknown tasks.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of `mutirao status`.
#[derive(Args, Debug)]
#[command(mut_arg("connection_timeout", |arg| arg.default_value("5")))]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Print the raw responses as one JSON object
    #[arg(long)]
    json: bool,
}

/// Queries the node and prints the report. Fails if the node does not answer.
pub(crate) fn run(args: &StatusArgs) -> CliResult {
    let style = OutputStyle::for_stdout(args.json);
    let to = args.node.to();
    let address = to.first_reachable();
    let report = NodeReport::fetch(&address, to.timeout.0)?;
    let text =
        if args.json { style.value(&report.json().to_string()) } else { report.text(&address, style.viewport()) };
    Ok(CommandOutput::from(text).print())
}

/// The information collected from the queried node.
// Only one report exists at a time, so the size of its variants does not matter.
#[allow(clippy::large_enum_variant)]
#[derive(Debug)]
enum NodeReport {
    /// A native node.
    Native {
        hello: WithLines<HelloAnswer>,
        load: WithLines<LoadAnswer>,
        /// The node's consensus state, or `None` if it takes no part in elections.
        group: Option<WithLines<ElectAnswer>>,
        nodes: WithLines<Vec<NodeEntry>>,
        neighbours: Vec<wire::guests::NeighbourView>,
        rtt: Duration,
    },
    /// A peer that only knows `HEARTBEAT`.
    ThirdParty { heartbeat: Value, rtt: Duration },
}

impl NodeReport {
    fn fetch(address: &Address, wait: Duration) -> CliResult<NodeReport> {
        let mut client = credentials::connection(address, wait.min(HELLO_TIMEOUT)).with_any_protocol();
        let started = Instant::now();
        match client.ask(r#"{"TASK":"HELLO"}"#) {
            Ok(answer) => {
                let rtt = started.elapsed();
                if let Ok(Message { body: Body::HelloAnswer(hello), .. }) = wire::decode(answer.as_bytes()) {
                    // Close this connection first, in case the node serves only one at a time.
                    drop(client);
                    let mut node = credentials::connection(address, wait).with_any_protocol();
                    return NodeReport::native(&mut node, (vec![answer], *hello), rtt);
                }
            }
            // Many programs ignore unknown tasks or close the connection.
            Err(ConnectionError::NoAnswer(..) | ConnectionError::Closed(_) | ConnectionError::Broken(..)) => {}
            Err(error) => return Err(error.into()),
        }
        // Reuse an open connection, since some programs serve only one at a time.
        client.timeout = wait;
        NodeReport::third_party(address, client)
    }

    fn native(node: &mut Connection, hello: WithLines<HelloAnswer>, rtt: Duration) -> CliResult<NodeReport> {
        let load = question(node, Body::Load, Duration::ZERO)?;
        // Workers refuse this request.
        let group = mutirao_client::question::elect(node).ok();
        let mut lines = Vec::new();
        let mut nodes = Vec::new();
        let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
        let all: Result<(), Option<AskError>> = each_page(node, Duration::ZERO, page, |_, line, page: NodesAnswer| {
            lines.push(line);
            nodes.extend(page.nodes);
            if nodes.len() < MAX_ENTRIES { Ok(()) } else { Err(None) }
        });
        if let Err(Some(error)) = all {
            return Err(error.into());
        }
        let neighbours = crate::cli::loan::guests::neighbours(node);
        Ok(NodeReport::Native { hello, load, group, nodes: (lines, nodes), neighbours, rtt })
    }

    fn third_party(address: &Address, mut client: Connection) -> CliResult<NodeReport> {
        let started = Instant::now();
        // All versions of the classroom protocol accept this: some need `SERVER_UUID`, the others ignore it.
        let answer = client.ask(r#"{"TASK":"HEARTBEAT","SERVER_UUID":"mutirao-status"}"#)?;
        let rtt = started.elapsed();
        let heartbeat: Value = serde_json::from_str(&answer).unwrap_or(Value::Null);
        if heartbeat["RESPONSE"] != "ALIVE" {
            let answer = excerpt(&answer);
            return Err(format!("the peer at {address} speaks another protocol: it answered `{answer}`").into());
        }
        Ok(NodeReport::ThirdParty { heartbeat, rtt })
    }

    fn json(&self) -> Value {
        let value = |line: &String| serde_json::from_str::<Value>(line).unwrap_or(Value::Null);
        match self {
            NodeReport::Native { hello, load, group, nodes, neighbours, rtt } => {
                let [hello, load] = [&hello.0, &load.0].map(|lines| lines.first().map(value));
                let group = group.as_ref().and_then(|(lines, _)| lines.first().map(value));
                let entries = |line| value(line)["NODES"].as_array().cloned().unwrap_or_default();
                let nodes: Vec<Value> = nodes.0.iter().flat_map(entries).collect();
                let neighbours: Vec<Value> = neighbours.iter().map(|it| value(&it.to_text())).collect();
                json!({"native": true, "hello": hello, "load": load, "group": group, "nodes": nodes,
                    "neighbours": neighbours, "rtt_ms": millis(*rtt)})
            }
            NodeReport::ThirdParty { heartbeat, rtt } => {
                json!({"native": false, "heartbeat": heartbeat, "rtt_ms": millis(*rtt)})
            }
        }
    }

    fn text(&self, address: &Address, viewport: Viewport) -> String {
        match self {
            NodeReport::Native { hello, load, group, nodes, neighbours, rtt } => {
                let mut text = native_text(address, &hello.1, &load.1, *rtt);
                text += &format!("\n  peers      {}, heartbeat every {}", nodes.1.len(), age_text(hello.1.interval));
                text += &format!(", TIMEOUT after {}", age_text(hello.1.timeout));
                if let Some((_, group)) = group {
                    text += &format!("\n  consensus  {}", group_text(group));
                }
                let invited = neighbours.iter().filter(|view| view.circle.is_none());
                text.extend(invited.map(|view| format!("\n  neighbour  {}", view.describe())));
                let circles = crate::cli::loan::guests::circles(neighbours);
                text.extend(circles.iter().map(|sentence| format!("\n  circle     {sentence}")));
                text += &extra_text(&hello.1);
                [printable(&text)].into_iter().chain(peers(&nodes.1, viewport)).collect::<Vec<_>>().join("\n")
            }
            NodeReport::ThirdParty { heartbeat, rtt } => {
                let id = ["SERVER_ID", "SERVER_UUID"].into_iter().find_map(|key| heartbeat[key].as_str());
                format!(
                    "{address}  ALIVE\n  id         {}\n  round trip {}\n  It answers HEARTBEAT but not HELLO, so it runs \
                     another implementation and provides no further information.",
                    printable(id.unwrap_or("?")),
                    rtt_text(*rtt),
                )
            }
        }
    }
}

/// Formats a native node's identity and load.
fn native_text(address: &Address, hello: &HelloAnswer, own: &LoadAnswer, rtt: Duration) -> String {
    let HelloAnswer { presence: who, version, dialects, uptime, heartbeats, .. } = hello;
    let LoadReport { cpu, memory, pending, running, workers, saturated } = own.load;
    let percent = |share: Permille| format!("{:.1} %", share.get() as f64 / 10.0);
    let yes_or_no = |flag| if flag { "yes" } else { "no" };
    let hot = match own.cpu_threshold.get() {
        0 => "never (threshold 0)".to_owned(),
        _ => format!("{} (threshold: {} CPU)", yes_or_no(own.hot), percent(own.cpu_threshold)),
    };
    [
        format!("{}  {address}", table::name_and_id(Some(&who.name), Some(who.server_id.tag()))),
        format!("  id         {}", who.server_id.as_str()),
        format!(
            "  node       {} of group {}, address {}, version {version}",
            who.role.as_str(),
            who.group,
            who.address
        ),
        format!("  protocols  {}", dialects.join(", ")),
        format!("  up         {}, {heartbeats} heartbeats answered, round trip {}", age_text(*uptime), rtt_text(rtt)),
        format!(
            "  load       CPU {}, memory {}, {pending} waiting, {running} running, {}, score {:?}",
            percent(cpu),
            percent(memory),
            counted(workers, "worker"),
            own.score.0 as f64 / 1000.0
        ),
        format!(
            "  overloaded {} (above {} waiting jobs; clears below {}; delay {})",
            yes_or_no(saturated),
            own.capacity,
            own.release,
            age_text(own.hold)
        ),
        format!("  high CPU   {hot}"),
    ]
    .join("\n")
}

/// Formats the lines about a node's course supervisor and services, if it has any.
fn extra_text(hello: &HelloAnswer) -> String {
    let mut text = String::new();
    if let Some(supervisor) = &hello.supervisor {
        let reached = match hello.supervisor_reached {
            Some(true) => "last report delivered",
            Some(false) => "last report not delivered",
            None => "no report was sent yet",
        };
        text += &format!("\n  supervisor {supervisor}, {reached}");
    }
    let services: Vec<&str> = hello.presence.services.iter().map(|offer| offer.name.as_str()).collect();
    if !services.is_empty() {
        text += &format!("\n  services   {}", services.join(", "));
    }
    text
}

/// Formats the peer table, followed by the reason for each unavailable peer.
fn peers(nodes: &[NodeEntry], viewport: Viewport) -> Vec<String> {
    if nodes.is_empty() {
        return Vec::new();
    }
    let rows: Vec<PeerRow> = nodes.iter().map(|node| table::peer_row(node, Duration::ZERO)).collect();
    let is_out = |node: &NodeEntry| node.status != Status::Alive || node.is_drained;
    let unavailable = nodes.iter().filter(|node| is_out(node) && !node.reason.is_empty());
    let reasons: Vec<String> =
        unavailable.map(|node| printable(&format!("{}: {}", node.address, node.reason))).collect();
    let gap = (!reasons.is_empty()).then(String::new);
    [String::new()].into_iter().chain(table::grid(&table::PEERS, &rows, viewport)).chain(gap).chain(reasons).collect()
}

/// Summarises the answer to `ELECT`: the leader, and how many voters may fail.
fn group_text(group: &ElectAnswer) -> String {
    let who = match (group.state, &group.leader) {
        (GroupRole::Leader, _) => "leads".to_owned(),
        (GroupRole::Learner, Some(leader)) => format!("follows {} without a vote", leader.name),
        (_, Some(leader)) => format!("follows {}", leader.name),
        (GroupRole::None, None) => "none".to_owned(),
        (state, None) => format!("no leader, this node is {}", state.as_str()),
    };
    let ElectAnswer { term, spare, voters, .. } = group;
    let mut text = match &group.group_id {
        Some(id) => {
            let member = group.raft_id.map_or_else(|| "?".to_owned(), |id| id.0.to_string());
            format!(
                "{who} at term {term}, member {member} of {}; {} voting, {spare} can fail",
                id.short(),
                voters.len()
            )
        }
        None => who,
    };
    if let Some(reason) = &group.reason {
        text += &format!("; {reason}");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpStream;

    use mutirao_testing::scripted::peer;
    use mutirao_wire::{GroupId, Member, RaftId, ServerId};

    use super::*;
    use crate::cli::node::view::tests::entry;

    const WAIT: Duration = Duration::from_secs(20);
    const VIEWPORT: Viewport = Viewport { width: 120, height: u16::MAX, colour: false };

    fn hello() -> Value {
        json!({"TASK":"HELLO","RESPONSE":"OK","SERVER_ID":"ab12cd34-0000-4000-8000-000000000000","NAME":"alpha",
               "ROLE":"master","GROUP":"default","ADDRESS":"127.0.0.1:9101","VERSION":"0.1.0",
               "DIALECTS":["native","seed"],"LINE_BYTES":65536,"SECRET":false,"UPTIME_MS":90_000,"HEARTBEATS":12,
               "CPU":12.3,"MEMORY":40.0,"PENDING":7,"RUNNING":0,"WORKERS":0,"SATURATED":true,
               "SUPERVISOR":"lab:8000","SUPERVISOR_REACHED":false,"INTERVAL_MS":2000,"TIMEOUT_MS":6000,
               "SERVICES":[{"NAME":"sleep","METHODS":["run"]},{"NAME":"query","METHODS":["run"]}]})
    }

    fn load() -> Value {
        json!({"TASK":"LOAD","RESPONSE":"OK","SERVER_ID":"ab12cd34-0000","CPU":12.3,"MEMORY":40.0,"PENDING":7,
               "RUNNING":0,"WORKERS":0,"SCORE":8.6,"SATURATED":true,"HOT":false,"CAPACITY":100,"RELEASE":60,
               "HOLD_MS":2000,"CPU_THRESHOLD":70.0})
    }

    fn elect() -> ElectAnswer {
        let member = |nth: u64, name: &str| Member {
            raft_id: RaftId(nth),
            server_id: ServerId::new(format!("{name}-{nth}")).unwrap(),
            name: name.to_owned(),
            address: format!("127.0.0.1:910{nth}").parse().unwrap(),
            status: Status::Alive,
        };
        ElectAnswer {
            server_id: ServerId::new("ab12cd34-0000").unwrap(),
            group: "default".to_owned(),
            group_id: GroupId::new("5f0e9a34-7d3b"),
            raft_id: Some(RaftId(1)),
            state: GroupRole::Follower,
            term: 4,
            leader: Some(member(2, "beta")),
            quorum: true,
            spare: 1,
            voters: vec![member(1, "alpha"), member(2, "beta"), member(3, "gamma")],
            learners: Vec::new(),
            reason: None,
            non_voters: Vec::new(),
        }
    }

    #[test]
    fn the_line_on_agreement_says_who_leads_and_what_is_missing() {
        let spare = "follows beta at term 4, member 1 of 5f0e9a34; 3 voting, 1 can fail";
        assert_eq!(group_text(&elect()), spare);
        let leads = ElectAnswer { state: GroupRole::Leader, ..elect() };
        assert!(group_text(&leads).starts_with("leads at term 4"));
        let missing = ElectAnswer { reason: Some("2 of 3 voters are missing".to_owned()), ..elect() };
        assert_eq!(group_text(&missing), format!("{spare}; 2 of 3 voters are missing"));
        let alone = ElectAnswer { leader: None, ..elect() };
        assert!(group_text(&alone).starts_with("no leader, this node is FOLLOWER at term 4"));
        let reason = Some("no group yet: it has just started".to_owned());
        let none = ElectAnswer { state: GroupRole::None, group_id: None, leader: None, reason, ..elect() };
        assert_eq!(group_text(&none), "none; no group yet: it has just started");
    }

    /// Encodes one page of a `NODES` response.
    fn page(keys: impl IntoIterator<Item = String>, timeout: &str, more: bool) -> String {
        let node = |key: String| {
            let status = if key == timeout { Status::Timeout } else { Status::Alive };
            NodeEntry { reason: "it is said why".to_owned(), ..entry(&key, &format!("{key}:9102"), status) }
        };
        let nodes = keys.into_iter().map(node).collect();
        let server_id = ServerId::new("ab12cd34-0000").unwrap();
        encoded(Body::NodesAnswer(Box::new(NodesAnswer { server_id, nodes, more })))
    }

    fn encoded(body: Body) -> String {
        let mut line = Vec::new();
        wire::encode(&Message::plain(body), &mut line);
        String::from_utf8(line).unwrap()
    }

    /// A native node that closes the connection after each answer. It has three peers in two pages.
    fn native() -> Address {
        peer(|mut stream: BufReader<TcpStream>| {
            let mut line = String::new();
            stream.read_line(&mut line).unwrap();
            let asked: Value = serde_json::from_str(&line).unwrap();
            let answer = match (asked["TASK"].as_str().unwrap(), asked["AFTER"].as_str()) {
                ("HELLO", _) => hello().to_string(),
                ("LOAD", _) => load().to_string(),
                ("ELECT", _) => encoded(Body::ElectAnswer(Box::new(elect()))),
                ("LOANS", _) => encoded(Body::GuestsAnswer(Box::default())),
                ("NODES", None) => page(["a", "b"].map(str::to_owned), "b", true),
                ("NODES", Some("b")) => page(["c".to_owned()], "b", false),
                other => panic!("asked for {other:?}"),
            };
            stream.get_mut().write_all(format!("{answer}\n").as_bytes()).unwrap();
        })
    }

    #[test]
    fn a_native_node_is_shown_with_all_pages_of_its_registry() {
        let address = native();
        let report = NodeReport::fetch(&address, WAIT).unwrap();
        let text = report.text(&address, VIEWPORT);
        for part in [
            "alpha ab12cd34",
            "master of group default",
            "up         1 min, 12 heartbeats answered",
            "CPU 12.3 %, memory 40.0 %, 7 waiting",
            "overloaded yes (above 100 waiting jobs; clears below 60; delay 2.0 s)",
            "high CPU   no (threshold: 70.0 % CPU)",
            "peers      3, heartbeat every 2.0 s, TIMEOUT after 6.0 s",
            "consensus  follows beta at term 4, member 1 of 5f0e9a34; 3 voting, 1 can fail",
            "supervisor lab:8000, last report not delivered",
            "services   sleep, query",
            "a:9102",
            "c:9102",
            "b:9102: it is said why",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(!text.contains("a:9102: it is"), "only troubles are explained:\n{text}");
        assert_eq!(report.json()["nodes"].as_array().unwrap().len(), 3);
    }

    #[test]
    fn a_peer_that_knows_only_heartbeats_is_shown_as_third_party() {
        let address = peer(|mut stream| {
            let mut line = String::new();
            stream.read_line(&mut line).unwrap();
            if line.contains("HEARTBEAT") {
                stream
                    .get_mut()
                    .write_all(b"{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"S1\"}")
                    .unwrap();
            }
        });
        let report = NodeReport::fetch(&address, WAIT).unwrap();
        let text = report.text(&address, VIEWPORT);
        assert!(text.contains("id         S1") && text.contains("not HELLO"), "{text}");
        assert_eq!(report.json()["native"], false);
    }

    #[test]
    fn an_unknown_protocol_is_an_error_that_quotes_the_answer() {
        let address = peer(|mut stream| {
            stream.read_line(&mut String::new()).unwrap();
            stream.get_mut().write_all(b"220 mail ready\x1b[2J\n").unwrap();
        });
        let error = NodeReport::fetch(&address, WAIT).unwrap_err().message();
        assert!(error.contains("speaks another protocol") && error.contains("220 mail ready\\u001b"), "{error}");
    }

    #[test]
    fn paging_through_an_endless_registry_stops() {
        let mut count = 0;
        let address = peer(move |mut stream| {
            let mut line = String::new();
            while stream.read_line(&mut line).is_ok_and(|count| count > 0) {
                let answer = match line.as_str() {
                    line if line.contains("HELLO") => hello().to_string(),
                    line if line.contains("LOAD") => load().to_string(),
                    line if line.contains("ELECT") => json!({"RESPONSE":"ERROR","ERROR":"UNKNOWN_TASK"}).to_string(),
                    _ => {
                        count += 1;
                        page((0..100).map(|nth| format!("k{count}-{nth}")), "", true)
                    }
                };
                line.clear();
                if stream.get_mut().write_all(format!("{answer}\n").as_bytes()).is_err() {
                    return;
                }
            }
        });
        let report = NodeReport::fetch(&address, WAIT).unwrap();
        assert_eq!(report.json()["nodes"].as_array().unwrap().len(), MAX_ENTRIES);
    }
}
