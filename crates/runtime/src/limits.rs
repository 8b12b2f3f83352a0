//! The event loop's limits and timeouts, with their rationale. A *turn* is one iteration of the loop.

use std::time::Duration;

use mutirao_wire::{MAX_LINE_BYTES, MAX_SLOTS, MAX_WAITING};

/// The size of the read buffer that all connections share. It equals the maximum line length, so most lines arrive in
/// one read. Larger buffers did not speed up precomputed responses.
pub(super) const READ_BUFFER: usize = 64 * 1024;

/// The size of the chunks in which input is passed to a session. The response to an invalid one-byte line is up to
/// eighty times as long. The output limit is checked between chunks, so one chunk produces at most about
/// [`HIGH_WATER`].
pub(super) const INPUT_CHUNK_BYTES: usize = 4 * 1024;

/// The maximum number of reads per connection and loop iteration. A connection can send 1 MiB before others are served.
pub(super) const READS_PER_TURN: usize = 16;

/// The maximum response bytes per connection and loop iteration. Unlike [`READS_PER_TURN`], this limits short requests
/// with long responses, such as `NODES`.
pub(super) const ANSWER_BYTES_PER_TURN: usize = 1024 * 1024;

/// Socket events fetched from the operating system at once.
pub(super) const EVENTS_PER_TURN: usize = 1024;

/// The maximum number of connections accepted per loop iteration, so that a flood does not starve existing connections.
pub(super) const ACCEPTS_PER_TURN: usize = 256;

/// The maximum number of read rounds after a late wake-up, before timers fire. At [`EVENTS_PER_TURN`] each, they cover
/// [`MAX_CONNECTIONS`], yet finish even if some peers keep sending.
pub(super) const CATCH_UP_ROUNDS: usize = 1024;

/// The maximum number of flush rounds per loop iteration. One is enough unless a write fails and the core reacts with
/// more output. Remaining output waits for the next iteration.
pub(super) const FLUSH_ROUNDS: usize = 4;

/// If one read yields this many messages, the resulting output is flushed before another connection is read. Otherwise
/// it is flushed at the end of the loop iteration, because a write costs more than handling a few messages.
pub(super) const EARLY_FLUSH_MESSAGES: usize = 16;

/// The maximum output that is delayed to coalesce writes, enough to acknowledge a few hundred jobs. More is written
/// immediately.
pub(super) const MAX_HELD_BYTES: usize = 32 * 1024;

/// The longest time that non-urgent output, such as an acknowledgement, is delayed. Under load, the next assignment for
/// the same worker follows sooner, and both go out in one write. The write that this saves costs more than all of this
/// node's other work for a job.
pub(super) const MAX_HOLD_TIME: Duration = Duration::from_millis(1);

/// The maximum number of core outputs for one input. More would indicate an infinite loop. Checked in debug builds.
pub(super) const OUTPUTS_PER_INPUT: usize = 1_000_000;

/// Reading pauses above this much pending output, which applies backpressure to clients that do not read responses. It
/// equals four lines of maximum length.
pub(super) const HIGH_WATER: usize = 256 * 1024;

/// Pending output at which reading resumes. Half of [`HIGH_WATER`], to avoid switching back and forth.
pub(super) const LOW_WATER: usize = HIGH_WATER / 2;

/// Pending output above which a connection with an event stream is closed, because its reader is too slow.
pub(super) const OUTPUT_LIMIT: usize = 1024 * 1024;

/// Pending output above which any connection is closed. Requested answers stay below it: the worst case is a worker
/// with the most slots allowed that receives an assignment of maximum length for each, plus [`MAX_WAITING`] answers.
pub(super) const HARD_OUTPUT_LIMIT: usize = (MAX_SLOTS as usize + MAX_WAITING as usize) * MAX_LINE_BYTES;

/// The largest output buffer that is pooled. Larger ones are freed once they are empty.
pub(super) const MAX_POOLED_BYTES: usize = 64 * 1024;

/// The maximum number of pooled output buffers. Only connections answered in the same loop iteration need one.
pub(super) const MAX_POOLED_BUFFERS: usize = 16;

/// Output buffers up to this size count as small. The pool keeps enough of them for all connections served in one loop
/// iteration, which takes at most 1 MiB.
pub(super) const SMALL_BUFFER: usize = 1024;

/// A connection is closed if writing makes no progress for this long. Even a slow network accepts some data in that
/// time.
pub(super) const WRITE_DEADLINE: Duration = Duration::from_secs(10);

/// Replaces [`WRITE_DEADLINE`] for streamed job output, which a user may be reading in a pager. A limit is still
/// needed, because the jobs block on the reader.
pub(super) const READER_DEADLINE: Duration = mutirao_service::READER_TIMEOUT;

/// The interval between liveness probes to a client that has half-closed its connection and awaits a response.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The idle timeout for inbound connections without a stream. It is long because users may type requests into netcat.
pub(super) const IDLE_DEADLINE: Duration = Duration::from_secs(600);

/// How long a closing connection keeps reading and discarding input after its last write. Closing with unread input
/// would send a TCP reset, which could make the peer lose the answer.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// How many connections over the limit may be kept open briefly, so that they receive their refusal. They count against
/// [`RESERVED_DESCRIPTORS`].
pub(super) const LINGERING_REFUSALS: usize = 16;

/// File descriptors reserved for standard streams, the poller, files and refused connections. Links to configured peers
/// have a separate reserve.
pub(super) const RESERVED_DESCRIPTORS: usize = 64;

/// Descriptors reserved for services, apart from runs: long-running programs, their pipes, and the directory.
pub(super) const DESCRIPTORS_FOR_SERVICES: usize = 256;

/// File descriptors per program run: three pipes, and one to wait for the process to exit.
pub(super) const DESCRIPTORS_PER_RUN: usize = 4;

/// The maximum number of inbound connections, regardless of the file descriptor limit. Slot indices have 20 bits, and
/// outbound links need slots too.
pub(super) const MAX_CONNECTIONS: usize = 1_000_000;

/// The listen backlog. With mio's default of 128, a thousand simultaneous clients would wait for seconds.
pub(super) const BACKLOG: i32 = 4096;

/// How long to stop accepting after running out of file descriptors: long enough to avoid spinning, but too short to
/// notice.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The idle time before TCP keepalive probes start on inbound connections. A dead host is detected after 60 + 4 × 15 =
/// 120 s.
pub(super) const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Time between two keepalive probes.
#[cfg(unix)]
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Unanswered probes before the connection ends.
#[cfg(unix)]
pub(super) const KEEPALIVE_PROBES: u32 = 4;

/// The maximum number of resolved addresses tried in one connection attempt.
pub(super) const ADDRESSES_PER_NAME: usize = 8;

/// The number of DNS resolver threads. An unreachable name server blocks one for up to 30 s, while the others keep
/// resolving.
pub(super) const RESOLVER_THREADS: usize = 4;

/// The mailbox length above which load samples are dropped. A burst of finished runs can briefly reach it. If the loop
/// is further behind, samples are useless.
pub(super) const MAILBOX_SOFT_LIMIT: usize = 64 * 1024;

/// The maximum number of mailbox messages per loop iteration, so that many short runs do not starve the sockets. It
/// roughly matches the number of short requests read per iteration.
pub(super) const MAILBOX_MESSAGES_PER_TURN: usize = 4096;

/// The maximum number of job output chunks forwarded per loop iteration before their connection is flushed. At up to 10
/// KiB each, they stay below [`OUTPUT_LIMIT`] even if JSON escaping expands them sixfold.
pub(super) const OUTPUT_CHUNKS_PER_TURN: usize = 16;

/// The interval between load samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for sending a report to the course's supervisor, from DNS lookup to the last byte. The course prescribes
/// this value, which is half the report interval.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time from the first shutdown request until the loop exits. Shutdown is promised within one second, and the
/// process needs part of that to exit.
pub(super) const STOP_DEADLINE: Duration = Duration::from_millis(800);

/// Additional time for a stopping worker after its grace period, until the loop ends. The core sends its last
/// messages at the end of the grace period, and writing them takes up to [`STOP_DEADLINE`].
pub(super) const STOP_AFTER_GRACE: Duration = Duration::from_secs(1);

/// How long services may take to exit after the event loop has ended gracefully. Their jobs have ended by then. A
/// program that exits when its stdin closes needs far less time. Any other gets SIGTERM after half a second, and this
/// leaves it its full grace period.
pub(super) const SERVICES_DEADLINE: Duration = Duration::from_millis(2500);

/// The maximum size of a discovery datagram. Classroom datagrams are under 200 bytes, and an Ethernet frame carries
/// 1,472.
pub(super) const DATAGRAM_BYTES: usize = 2 * 1024;

/// Datagrams read per turn, so that a flood of them does not starve connections. If the socket's buffer overflows
/// meanwhile, datagrams are lost, which is acceptable.
pub(super) const DATAGRAMS_PER_TURN: usize = 64;

/// How many discovery requests from one sender are answered per second. This lets a machine start twelve workers at
/// once, even if each request arrives five times, by broadcast and multicast. An attacker who forges the sender can
/// direct only some 10 KB per second at a victim.
pub(super) const DISCOVERIES_PER_SECOND: u32 = 64;

/// The maximum number of discovery senders answered per second. It is enough for several classrooms, and stops spoofed
/// addresses from exhausting memory.
pub(super) const DISCOVERY_SOURCES: usize = 1024;

/// Warnings per second about invalid replies of one sender. A single warning is enough to say what is wrong.
pub(super) const REJECTS_LOGGED_PER_SECOND: u32 = 1;

/// The maximum number of local addresses from which a worker sends discovery requests. Even a laptop with containers
/// has fewer. Each costs one datagram per round.
pub(super) const DISCOVERY_INTERFACES: usize = 16;

/// The registry is first displayed after one interval or this delay, whichever is shorter.
pub(super) const FIRST_REGISTRY_DELAY: Duration = Duration::from_secs(1);

/// How many times, and at which interval, the registry is shown to a watcher that displays live state, after startup
/// and after each change. Once is not enough, because a change leads to new connections, and those raise no event.
pub(super) const LIVE_REGISTRY_UPDATES: u8 = 10;
pub(super) const LIVE_REGISTRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long jobs must wait before the console explains why. A shorter wait may still resolve itself.
pub(crate) const EXPLAIN_WAIT_AFTER: Duration = Duration::from_secs(3);
