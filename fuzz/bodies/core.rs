// Body of the fuzz target `core`, shared with the test that replays its corpus.
//
// The input bytes are interpreted as a program, in which each operation is an input to a node or a response to one of
// its requests. In any order, the node must not panic, must keep its invariants (checked in debug builds), must clear
// its due deadlines when ticked, and must be deterministic.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_core::{Core, Input, Startup};
use mutirao_state_machine::{Command, Config, GroupWriteSeq, Identity, LinkId, LoadSample, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, GroupPresence, Heartbeat, HeartbeatAnswer, LoadReport, Message, NodesQuery, Permille,
    Presence, RequestId, Role, ServerId,
};

mod group;

/// Reads the program byte by byte, yielding zeros after its end.
struct FuzzProgram<'a>(&'a [u8]);

impl FuzzProgram<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn number(&mut self) -> u64 {
        u64::from(self.byte()) << 8 | u64::from(self.byte())
    }

    fn link(&mut self, opened: &VecDeque<LinkId>) -> LinkId {
        let n = usize::from(self.byte());
        if n % 4 == 3 || opened.is_empty() { LinkId(n as u64) } else { opened[n % opened.len()] }
    }
}

fn server_id(n: u8) -> ServerId {
    let name = if n.is_multiple_of(8) { "self".to_owned() } else { format!("peer-{}", n % 8) };
    ServerId::new(name).expect("a short name")
}

fn socket(n: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, n % 4 + 1], 9100 + u16::from(n % 8)))
}

fn presence(n: u8, m: u8) -> Option<Box<Presence>> {
    let presence = Presence {
        server_id: server_id(n),
        name: "somebody".to_owned(),
        address: mutirao_wire::Address::of(socket(m)),
        role: if m.is_multiple_of(2) { Role::Master } else { Role::Worker },
        group: "default".to_owned(),
        group_presence: GroupPresence::default(),
        load: LoadReport { cpu: Permille::new(u64::from(m) * 4), ..LoadReport::default() },
        services: Vec::new(),
    };
    (!m.is_multiple_of(3)).then(|| Box::new(presence))
}

fn body(program: &mut FuzzProgram<'_>) -> Body {
    let n = program.byte();
    let m = program.byte();
    match program.byte() % 12 {
        0 | 1 => Body::Heartbeat(Heartbeat { sender: Some(server_id(n)), presence: presence(n, m), listens: None }),
        2..=4 => {
            Body::HeartbeatAnswer(HeartbeatAnswer { server_id: server_id(n), presence: presence(n, m), details: None })
        }
        5 => Body::Hello,
        6 => Body::Nodes(Box::new(NodesQuery {
            server_id: m.is_multiple_of(2).then(|| server_id(n)),
            ..NodesQuery::default()
        })),
        7 => Body::Load,
        8 => Body::Events,
        9 => Body::Leave { server_id: server_id(n) },
        10 => Body::Error(Box::new(ErrorAnswer::new("HEARTBEAT", ErrorCode::Other("X".to_owned()), "no"))),
        _ => Body::EventsAnswer { seq: u64::from(n) },
    }
}

fn play(bytes: &[u8]) -> Vec<Output> {
    let mut program = FuzzProgram(bytes);
    let first = program.byte();
    let peers = (0..first % 8 % 5).map(|n| mutirao_wire::Address::of(socket(n))).collect();
    let identity = Identity { server_id: server_id(0), name: "me".to_owned() };
    let config = Config { peers, ..Config::default() };
    let mut now = Time::ZERO;
    let seed = u64::from(program.byte());
    let mut startup = Startup::new(config, identity, 1, seed).expect("lawful settings");
    group::InitialGroup::of(first).apply(&mut startup, seed);
    let mut node = Core::start(startup, Duration::ZERO, now).expect("a sound group");
    // Group writes that are not durable yet, oldest first.
    let mut unwritten = VecDeque::new();
    let mut proofs = group::FuzzProofs::default();
    let mut accepted = BTreeSet::new();
    let mut connecting = VecDeque::new();
    let mut opened = VecDeque::new();
    let mut trace = Vec::new();
    while !program.0.is_empty() {
        let input = match program.byte() % 16 {
            0 => {
                now = now + Duration::from_millis(program.number());
                Input::Tick
            }
            1 => {
                now = now + Duration::from_secs(program.number());
                Input::Tick
            }
            2 => {
                now = node.deadline().unwrap_or(now).max(now);
                Input::Tick
            }
            3 | 4 => match connecting.pop_front() {
                Some(link) => {
                    opened.push_back(link);
                    Input::LinkOpened { link, local: socket(0), remote: socket(program.byte()) }
                }
                None => Input::Tick,
            },
            5 => match connecting.pop_front() {
                Some(link) => Input::LinkRefused { link, reason: "refused".to_owned(), is_port_closed: false },
                None => Input::LinkRefused {
                    link: program.link(&opened),
                    reason: "never asked".to_owned(),
                    is_port_closed: false,
                },
            },
            6 => {
                // Link ids are never reused.
                let mut link = LinkId(u64::from(program.byte()) * 2);
                while !accepted.insert(link) {
                    link = LinkId(link.0 + 512);
                }
                opened.push_back(link);
                Input::LinkOpened { link, local: socket(0), remote: socket(program.byte()) }
            }
            7 => {
                let link = program.link(&opened);
                opened.retain(|known| *known != link);
                proofs.closed(link);
                Input::LinkClosed { link, reason: "closed".to_owned() }
            }
            8 => Input::HeartbeatsAnswered { count: program.number() },
            9 if program.byte() > 127 => {
                let wrong = (program.byte() > 127).then_some("it is odd");
                Input::Stray { link: program.link(&opened), line: "?".to_owned(), wrong }
            }
            9 if program.byte() > 127 => {
                let refusal = mutirao_wire::LoanAnswer::Rejected { master: None, reason: "refused".to_owned() };
                let refusal = Message { id: None, body: Body::LoanAnswer(Box::new(refusal)) };
                let refusal = (program.byte() > 127).then(|| Box::new(refusal));
                Input::Ignored {
                    link: program.link(&opened),
                    seq: None,
                    why: "it is odd",
                    line: "?".to_owned(),
                    refusal,
                }
            }
            9 => Input::Datagram { from: socket(1), datagram: mutirao_wire::Datagram::Find { master: None } },
            10 => {
                let cpu = Permille::new(program.number());
                Input::LoadSample(LoadSample { cpu, memory: cpu })
            }
            11 if program.byte() > 63 => match (unwritten.pop_front(), program.byte()) {
                (Some(first), more) => {
                    let more = usize::from(more % 8).min(unwritten.len());
                    let through = unwritten.drain(..more).next_back().unwrap_or(first);
                    Input::GroupWritten { through }
                }
                (None, 0) => Input::GroupTrouble { reason: Some("no room".to_owned()) },
                (None, 1) => Input::GroupTrouble { reason: None },
                // A repeated confirmation of an old write.
                (None, old) => Input::GroupWritten { through: GroupWriteSeq(u64::from(old % 2)) },
            },
            11 => Input::Written { through: mutirao_state_machine::WriteSeq(program.number()) },
            12 if program.byte() == 255 => Input::Command(Command::Stop),
            13 | 14 => {
                let id = program.byte();
                let link = program.link(&opened);
                let forwarded = || RequestId::new(format!("group-{}", id % 8));
                let id = if id < 200 {
                    None
                } else if id < 210 {
                    RequestId::new("proof")
                } else {
                    forwarded()
                };
                Input::Message { link, message: Message { id, body: group::body(&mut program, link, &mut proofs) } }
            }
            _ => {
                let id = program.byte().is_multiple_of(4).then(|| RequestId::new(program.byte().to_string())).flatten();
                Input::Message { link: program.link(&opened), message: Message { id, body: body(&mut program) } }
            }
        };
        let ticked = matches!(input, Input::Tick);
        // A tick that changes the group makes another poll due immediately, so allow a few more ticks.
        for (nth, input) in std::iter::once(input).chain(std::iter::repeat_n(Input::Tick, 7)).enumerate() {
            if nth > 0 && !(ticked && node.deadline().is_some_and(|due| due <= now)) {
                break;
            }
            node.handle(input, now);
            node.handle(Input::Settle, now);
            while let Some(output) = node.poll_output() {
                match &output {
                    Output::Open { link, .. } => connecting.push_back(*link),
                    Output::WriteGroup { seq, .. } => unwritten.push_back(*seq),
                    Output::Send { link, message } => proofs.on_node_message(*link, &message.body),
                    Output::Close { link } => {
                        proofs.closed(*link);
                        connecting.retain(|known| known != link);
                        opened.retain(|known| known != link);
                    }
                    _ => {}
                }
                trace.push(output);
                assert!(trace.len() < 1_000_000, "one program never makes that much");
            }
        }
        if ticked {
            assert!(node.deadline().is_none_or(|due| due > now), "a few ticks leave nothing due");
        }
        let registry = node.view().registry_rows(now);
        assert!(registry.is_sorted_by(|a, b| a.key < b.key), "each key stands once, in order");
        opened.truncate(64);
    }
    trace
}

/// Runs the program twice, and checks that both runs produce the same outputs.
pub(crate) fn run(bytes: &[u8]) {
    assert_eq!(play(bytes), play(bytes), "same inputs, same outputs");
}
