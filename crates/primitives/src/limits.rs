//! Limits of the protocol, each with its reason.

use std::time::Duration;

/// Longest line that a node reads, in bytes without the newline. The classroom programs of 2026/2 send up to 65,536
/// bytes.
pub const MAX_LINE_BYTES: usize = 64 * 1024;

/// Longest `ID`, `SERVER_ID` and `SERVER_UUID`, in bytes. A uuid has 36, and names may be longer. Anything longer than
/// this is not an id.
pub const MAX_ID_BYTES: usize = 128;

/// Longest `NAME` and `GROUP`, in bytes. Tables and logs must have room for them.
pub const MAX_NAME_BYTES: usize = 64;

/// Longest host name in an address, in bytes. This is the limit of DNS.
pub const MAX_HOST_BYTES: usize = 253;

/// Entries in one answer to `NODES`. An entry usually takes less than 1 KiB, so a full page fits into one line. Names
/// with many escaped characters take more. The encoder then cuts the page to [`MAX_LINE_BYTES`] and sets `MORE`.
pub const NODES_PAGE: usize = 60;

/// A complete object counts as a line if this much silence follows it. Several classroom programs send the last object
/// without a newline. Their pauses within a line are shorter, as recordings show.
pub const SILENCE_ENDS_LINE: Duration = Duration::from_millis(100);

/// An unfinished object that spans several lines is refused after this much silence. This is longer than the pauses
/// between packets in a bad network. It is short for somebody who forgot a bracket and waits for an answer.
pub const OBJECT_PAUSE: Duration = Duration::from_millis(500);

/// A line must end within this time after its first byte. This is longer than a person needs to paste a line. It also
/// keeps a slow sender from occupying a buffer of [`MAX_LINE_BYTES`] for ever.
pub const LINE_DEADLINE: Duration = Duration::from_secs(60);

/// If the first bytes of a connection look like HTTP, it must be clear within this time whether they are.
pub const HEAD_DEADLINE: Duration = Duration::from_secs(10);

/// How long a node waits before it answers a registration. Some workers send an ALIVE right after it, and then expect
/// an answer only to the ALIVE. In recordings the two are some milliseconds apart.
pub const REGISTER_WAIT: Duration = Duration::from_millis(250);

/// Addresses whose dialect a node remembers. This is more than the number of peers that a node can know at once. It
/// limits memory if somebody makes the node connect to ever new addresses.
pub const MAX_DIALECTS: usize = 4096;

/// Characters of a text from outside that logs and error messages quote. This is enough to recognise the text.
pub const MAX_QUOTE: usize = 120;

/// Jobs in one page of `JOBS`. The page is shorter if it would not fit into [`MAX_LINE_BYTES`].
pub const JOBS_PAGE: usize = 100;

/// Workers in one page of `WORKERS`. The page is shorter if it would not fit into [`MAX_LINE_BYTES`].
pub const WORKERS_PAGE: usize = 100;

/// Instances in the answer to a bare `CALL`. There are fewer if they would not fit into [`MAX_LINE_BYTES`].
pub const INSTANCES_PAGE: usize = 100;

/// Longest `PARAMS`, `RESULT` and `USER`, in bytes of JSON. Together with the other fields they still fit into a line.
pub const MAX_JSON_BYTES: usize = 60 * 1024;

/// Longest `DATA` in one message from a worker, in bytes. It fits into a line even if each byte is escaped, which takes
/// six bytes.
pub const MAX_OUTPUT_BYTES: usize = 10 * 1024;

/// Most `SERVICES` that one node announces.
pub const MAX_SERVICES: usize = 256;

/// Most `METHODS` of one service.
pub const MAX_METHODS: usize = 64;

/// The longest version of a service, in characters.
pub const MAX_VERSION: usize = 32;

/// The longest description of a service, in characters.
pub const MAX_DESCRIPTION: usize = 200;

/// Most `SLOTS` of one worker.
pub const MAX_SLOTS: u32 = 1024;

/// Highest `PRIORITY`.
pub const MAX_PRIORITY: u8 = 9;

/// `PRIORITY` if a job has none.
pub const DEFAULT_PRIORITY: u8 = 4;

/// Longest `DELAY_MS`.
pub const MAX_DELAY: Duration = Duration::from_secs(30 * 24 * 3600);

/// Longest `TIMEOUT_MS` of a job, and longest `WAIT_MS`.
pub const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Longest time limit of one attempt at a job.
pub const MAX_JOB_TIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// The field of HELLO in which a node says that it obeys the options of a job which version 0.1 ignores.
pub const NEWER_JOBS: &str = "NEWER_JOBS";

/// Longest `TIMEOUT_MS` of a call.
pub const MAX_CALL: Duration = Duration::from_secs(3600);

/// `TIMEOUT_MS` if a call has none.
pub const DEFAULT_CALL: Duration = Duration::from_secs(30);

/// Most `ATTEMPTS` of a job.
pub const MAX_ATTEMPTS: u32 = 100;

/// Highest `HOPS`. A request that has passed this many redirects and nodes is not sent on again.
pub const MAX_HOPS: u32 = 3;

/// Most `FAILOVER` addresses that a master gives to its workers.
pub const MAX_FAILOVER: usize = 16;

/// Longest discovery datagram that a node reads, in bytes. Usual ones are shorter than 200.
pub const MAX_DATAGRAM_BYTES: usize = 2048;

/// `ENTRIES` in the answer to a bare `AGREE`: the last entries, enough to fill a screen.
pub const ENTRIES_SHOWN: usize = 20;

/// Bytes of entries in one `APPEND`, and of text in one piece of a `SNAPSHOT`. With the other fields the line stays
/// below [`MAX_LINE_BYTES`], even if escapes double the text.
pub const AGREE_BYTES: usize = 24 << 10;

/// Longest ledger entry, in bytes of JSON. One entry always fits into a line.
pub const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Longest text of a snapshot, in bytes. This is far more than the largest allowed numbers of members, leases and
/// settings need. A member refuses a longer snapshot from its leader.
pub const MAX_SNAPSHOT_BYTES: usize = 64 << 20;

/// Largest `TERM`, `INDEX`, member number, `FENCE` and `TICK`. Every JSON reader keeps such a number exactly, even one
/// that uses doubles, which have 53 bits. Adding one never overflows.
pub const MAX_TERM: u64 = (1 << 53) - 1;

/// Longest `CONTEXT` in a leader's `HEARTBEAT`, in bytes.
pub const MAX_CONTEXT_BYTES: usize = 64;

/// Longest `VALUE` of a setting, in bytes of JSON. With its name and the surrounding fields it still fits into a ledger
/// entry.
pub const MAX_SETTING_BYTES: usize = 4 << 10;

/// Most named leases in a group.
pub const MAX_LEASES: usize = 10_000;

/// Most members in a group, counting voters and learners.
pub const MAX_MEMBERS: usize = 256;

/// Most voters in a group. More voters make commits slower and hardly increase safety.
pub const MAX_VOTERS: usize = 5;

/// Shortest and longest `TTL_MS` of a lease.
pub const LEASE_TTL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));

/// `TTL_MS` if a lease request has none.
pub const DEFAULT_LEASE_TTL: Duration = Duration::from_secs(10);

/// Longest `WAIT_MS` of `LEASE` `ACQUIRE`. A client that wants to wait longer asks again.
pub const MAX_LEASE_WAIT: Duration = Duration::from_secs(60);

/// Leases in one answer. Even with the longest names and holders the line stays below [`MAX_LINE_BYTES`].
pub const LEASES_PAGE: usize = 50;

/// Most workers in one request for help, one offer or one renewal. A master that needs more asks again.
pub const MAX_WORKERS_NEEDED: u32 = 64;

/// Most workers without an owner in one request for adoption. A large farm needs several requests.
pub const MAX_ADOPTED: usize = 64;

/// Most adopted workers that the ledger remembers. This is also the most workers that one master knows at a time.
pub const MAX_ADOPTED_WORKERS: usize = 20_000;

/// Most open loans in a group.
pub const MAX_LOANS: usize = 10_000;

/// Decisions on one page of `WHY`. Each takes about 300 bytes.
pub const WHY_PAGE: usize = 100;

/// Loans on one page of `LOANS`. Each takes about 300 bytes.
pub const LOANS_PAGE: usize = 128;

/// Longest `LEASE_MS` and `GRACE_MS` of a loan: one day.
pub const MAX_LEASE: Duration = Duration::from_secs(24 * 3600);
