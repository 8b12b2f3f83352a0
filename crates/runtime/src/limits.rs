//! Limits of the event loop, each with its reason.

use std::time::Duration;

use mutirao_wire::{MAX_LINE_BYTES, MAX_SLOTS, MAX_WAITING};

/// Bytes read from a socket at once, into one buffer that all connections share. As long as the longest line, so that
/// most lines arrive whole. Larger buffers did not make fixed answers faster.
pub(super) const READ_BUFFER: usize = 64 * 1024;

/// Bytes of input passed to a session at once. The answer to an invalid one-byte line is up to eighty times as long.
/// The output limit is checked between pieces, so the worst piece fills about [`HIGH_WATER`].
pub(super) const PIECE: usize = 4 * 1024;

/// Reads from one connection per turn. A connection may send 1 MiB before the others get their turn.
pub(super) const READS_PER_TURN: usize = 16;

/// Bytes of answers that one connection may cause per turn. This bounds short requests with long answers (`NODES`),
/// which [`READS_PER_TURN`] does not.
pub(super) const ANSWERS_PER_TURN: usize = 1024 * 1024;

/// Socket events fetched from the operating system at once.
pub(super) const EVENTS_PER_TURN: usize = 1024;

/// Connections accepted per turn, so that a flood of new ones does not starve existing ones.
pub(super) const ACCEPTS_PER_TURN: usize = 256;

/// Rounds of reading sockets before timers fire after a late wake-up. With [`EVENTS_PER_TURN`], this reaches every
/// connection that [`CONNECTIONS`] allows, and ends even if some keep sending.
pub(super) const CATCH_UP_ROUNDS: usize = 1024;

/// Rounds of writing output per turn. One is enough, unless a write fails and the core reacts with more output. The
/// rest waits for the next turn.
pub(super) const SETTLE_ROUNDS: usize = 4;

/// If one read brings this many messages on a connection, their results are written before another connection is
/// read. Results of fewer messages are written at the end of the turn, because a write costs more than handling them.
pub(super) const BATCH: usize = 16;

/// Bytes of output that may be held back: acknowledgements of a few hundred jobs. More than that is written at once.
pub(super) const HELD_BACK: usize = 32 * 1024;

/// The longest time that output is held back. Under load, the next order for the same worker follows sooner, and one
/// write for both saves more time than a job takes in the rest of this node.
pub(super) const HOLD: Duration = Duration::from_millis(1);

/// Outputs of the core after one input. More would mean an endless loop in the core. Checked in debug builds.
pub(super) const OUTPUTS_PER_INPUT: usize = 1_000_000;

/// Pending output above which a connection is not read: a client that does not read answers may not ask more. It is
/// the length of four of the longest lines.
pub(super) const HIGH_WATER: usize = 256 * 1024;

/// Pending output at which reading resumes. Half of [`HIGH_WATER`], to avoid switching back and forth.
pub(super) const LOW_WATER: usize = HIGH_WATER / 2;

/// Pending output above which a connection with an event stream is closed, because its reader is too slow.
pub(super) const OUTPUT_LIMIT: usize = 1024 * 1024;

/// Pending output above which any connection is closed. Requested answers stay below: the maximum is a worker with
/// the most slots allowed that receives an order of the longest line for each, plus [`MAX_WAITING`] answers.
pub(super) const ASKED_LIMIT: usize = (MAX_SLOTS as usize + MAX_WAITING as usize) * MAX_LINE_BYTES;

/// Larger output buffers are freed once they are empty.
pub(super) const KEPT_BUFFER: usize = 64 * 1024;

/// Empty output buffers that are kept for reuse. Only connections answered in the same turn need one.
pub(super) const KEPT_BUFFERS: usize = 16;

/// Output buffers up to this size are kept for all connections of a turn. That takes 1 MiB at most.
pub(super) const SMALL_BUFFER: usize = 1024;

/// A connection is closed if no pending output can be written for this long. Even a slow line takes something in that
/// time.
pub(super) const WRITE_DEADLINE: Duration = Duration::from_secs(10);

/// Like [`WRITE_DEADLINE`], for output that jobs print. Its reader may be a person with a pager. It is limited
/// because the jobs wait for the reader.
pub(super) const READER_DEADLINE: Duration = mutirao_service::READER_GONE;

/// How often to check whether a client still exists that has stopped sending and waits for an answer.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// An accepted connection is closed after this time without a line or a stream. It is long, because people type into
/// netcat.
pub(super) const IDLE_DEADLINE: Duration = Duration::from_secs(600);

/// How long input is discarded after the last byte was written. Without this, the operating system could destroy the
/// answer with a reset.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// Bytes of input that are discarded while lingering: enough for a refused upload of a value. A client that sends more
/// does not read answers.
pub(super) const LINGER_BYTES: u32 = 2 * 1024 * 1024;

/// Refused connections that may linger at once. They use descriptors of [`RESERVED_DESCRIPTORS`].
pub(super) const LINGERING_REFUSALS: usize = 16;

/// Descriptors that accepted connections never get: for standard streams, poll, files and refusals. Links to
/// configured peers are reserved in addition.
pub(super) const RESERVED_DESCRIPTORS: usize = 64;

/// Descriptors reserved for services, apart from runs: long-running programs, their pipes, and the directory.
pub(super) const DESCRIPTORS_FOR_SERVICES: usize = 256;

/// Descriptors for one run of a program: three pipes, and one to wait for its end.
pub(super) const DESCRIPTORS_PER_RUN: usize = 4;

/// Accepted connections, whatever the limit of descriptors is. Slots have 20 bits, and outbound links need some of
/// them.
pub(super) const CONNECTIONS: usize = 1_000_000;

/// Connections that the operating system completes before they are accepted. With mio's default of 128, a thousand
/// simultaneous clients would wait for seconds.
pub(super) const BACKLOG: i32 = 4096;

/// Pause of accepting when descriptors have run out: long enough to avoid spinning, too short to be noticed.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// TCP keepalive of accepted connections: a vanished machine is noticed after 60 + 4 × 15 = 120 s.
pub(super) const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Time between two keepalive probes.
#[cfg(unix)]
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Unanswered probes before the connection ends.
#[cfg(unix)]
pub(super) const KEEPALIVE_PROBES: u32 = 4;

/// Addresses of a name that are tried in one attempt.
pub(super) const ADDRESSES_PER_NAME: usize = 8;

/// Threads that look up names. An unreachable name server blocks one for up to half a minute; four let other names
/// through.
pub(super) const RESOLVER_THREADS: usize = 4;

/// Messages from other threads that may wait before measurements of the machine are dropped. Ends of runs may briefly
/// be this many. If the loop is further behind, measurements are useless.
pub(super) const NOTES: usize = 64 * 1024;

/// Messages from other threads that are handled per turn, so that many short runs do not delay sockets. It is about
/// as many as the short requests that a turn reads.
pub(super) const NOTES_PER_TURN: usize = 4096;

/// Pieces of printed output that are passed on per turn, before their connection is written to. A piece has up to 10
/// KiB. Even if JSON escapes each character with six, they stay below [`OUTPUT_LIMIT`].
pub(super) const PRINTED_PIECES: usize = 16;

/// Time between two measurements of the machine.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for delivering a report to the supervisor, from the name look-up to the last byte. The course
/// prescribes it. It is half of the time between two reports.
pub(super) const REPORT_WITHIN: Duration = Duration::from_secs(5);

/// Time from the first request to stop until the loop ends. One second is promised, and the process needs part of it
/// to end.
pub(super) const STOP_DEADLINE: Duration = Duration::from_millis(800);

/// Additional time for a stopping worker after its grace period, until the loop ends. The core sends its last
/// messages at the end of the grace period, and writing them takes up to [`STOP_DEADLINE`].
pub(super) const STOP_AFTER_GRACE: Duration = Duration::from_secs(1);

/// How long services may take to end after a graceful end of the loop. Their jobs are over by then, and a program
/// that sees the end of its input needs far less. One that does not gets TERM after half a second, and its full grace
/// time.
pub(super) const SERVICES_DEADLINE: Duration = Duration::from_millis(2500);

/// Longest discovery datagram, in bytes. Those of the classroom are below 200, and an Ethernet frame carries 1,472.
pub(super) const DATAGRAM_BYTES: usize = 2 * 1024;

/// Datagrams read per turn, so that a flood of them does not starve connections. If the socket's buffer overflows
/// meanwhile, datagrams are lost, which is acceptable.
pub(super) const DATAGRAMS_PER_TURN: usize = 64;

/// Discovery requests per second that one sender gets answers to. This allows a machine to start twelve workers at
/// once, each heard in five ways. With a forged sender, an attacker can direct only some 10 KB per second at a
/// victim.
pub(super) const DISCOVERIES_PER_SECOND: u32 = 64;

/// Senders that get answers per second. Enough for several classrooms; an attacker that forges thousands cannot
/// exhaust memory.
pub(super) const DISCOVERY_SOURCES: usize = 1024;

/// Warnings per second about invalid replies of one sender. One says what is wrong.
pub(super) const REJECTS_LOGGED_PER_SECOND: u32 = 1;

/// Network addresses of this machine from which a worker asks for masters. A laptop with containers has fewer. Each
/// costs one datagram per round.
pub(super) const DISCOVERY_INTERFACES: usize = 16;

/// Longest time until the registry is first shown; otherwise after one interval.
pub(super) const FIRST_REGISTRY: Duration = Duration::from_secs(1);

/// How often, and with which pause, a live watcher gets the registry after the start and after a change. Once is not
/// enough: the calls that follow a change have no event of their own.
pub(super) const LIVE_REGISTRIES: u8 = 10;
pub(super) const LIVE_REGISTRY_PAUSE: Duration = Duration::from_millis(50);

/// The console does not explain a shorter wait of jobs, because help may be on its way.
pub(crate) const HELP_WITHIN: Duration = Duration::from_secs(3);
