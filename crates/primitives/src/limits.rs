//! Size limits, timeouts and defaults of the wire protocol.

use std::time::Duration;

/// Maximum length of an incoming line, in bytes, excluding the newline. Classroom programs of generation 2026/2 send up
/// to 65,536 bytes.
pub const MAX_LINE_BYTES: usize = 64 * 1024;

/// Maximum size of a shared value, in bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// Maximum length of `ID`, `SERVER_ID` and `SERVER_UUID`, in bytes. This fits a UUID (36 bytes) and longer names.
pub const MAX_ID_BYTES: usize = 128;

/// Maximum length of `NAME` and `GROUP`, in bytes, so that they fit in tables and logs.
pub const MAX_NAME_BYTES: usize = 64;

/// Maximum length of a host name, in bytes, as in DNS.
pub const MAX_HOST_BYTES: usize = 253;

/// Page size of the answer to `NODES`. An entry usually takes less than 1 KiB, so a full page fits in one line. If
/// escaped characters make it longer, the encoder truncates the page to [`MAX_LINE_BYTES`] and sets `MORE`.
pub const NODES_PAGE: usize = 60;

/// Idle time after which a complete JSON object without a trailing newline is treated as a line. Several classroom
/// programs send their last object that way. In recorded traffic, their pauses within a line are shorter than this.
pub const SILENCE_ENDS_LINE: Duration = Duration::from_millis(100);

/// Idle time after which an unfinished multi-line object is refused. It is longer than the gaps between packets on a
/// bad network, yet short enough for a user who forgot a bracket and is waiting for an answer.
pub const OBJECT_PAUSE: Duration = Duration::from_millis(500);

/// Time limit for receiving a whole line, counted from its first byte. It is long enough for a user to paste a line,
/// and stops a slow sender from holding a buffer of [`MAX_LINE_BYTES`] indefinitely.
pub const LINE_DEADLINE: Duration = Duration::from_secs(60);

/// Time limit for confirming the protocol of a connection whose first bytes look like HTTP.
pub const HEAD_DEADLINE: Duration = Duration::from_secs(10);

/// How long a node delays its answer to a third-party worker's registration. Some workers follow the registration with
/// an ALIVE, and expect an answer only to the ALIVE. In recorded traffic the two are a few milliseconds apart.
pub const REGISTER_WAIT: Duration = Duration::from_millis(250);

/// Maximum number of addresses whose dialect a node remembers. It exceeds the number of peers that a node can know at
/// once, and bounds memory if the node is made to connect to endless new addresses.
pub const MAX_DIALECTS: usize = 4096;

/// Maximum number of characters of external text quoted in logs and error messages. This is enough to recognise the
/// text.
pub const MAX_QUOTE: usize = 120;

/// Page size of `JOBS`. A page is truncated to fit in [`MAX_LINE_BYTES`].
pub const JOBS_PAGE: usize = 100;

/// Page size of `WORKERS`. A page is truncated to fit in [`MAX_LINE_BYTES`].
pub const WORKERS_PAGE: usize = 100;

/// Maximum number of service instances listed in answer to a `CALL` without fields. The list is truncated to fit in
/// [`MAX_LINE_BYTES`].
pub const INSTANCES_PAGE: usize = 100;

/// Maximum size of `PARAMS`, `RESULT` and `USER`, in bytes of JSON. This leaves space in the line for the other fields.
pub const MAX_JSON_BYTES: usize = 60 * 1024;

/// Maximum size of `DATA` in one message from a worker, in bytes. It fits in a line even if every byte needs a six-byte
/// escape.
pub const MAX_OUTPUT_BYTES: usize = 10 * 1024;

/// Maximum number of `SERVICES` that one node announces.
pub const MAX_SERVICES: usize = 256;

/// Maximum number of `METHODS` per service.
pub const MAX_METHODS: usize = 64;

/// Maximum length of a service's version, in characters.
pub const MAX_VERSION: usize = 32;

/// Maximum length of a service's description, in characters.
pub const MAX_DESCRIPTION: usize = 200;

/// Maximum number of `SLOTS` per worker.
pub const MAX_SLOTS: u32 = 1024;

/// Highest `PRIORITY`.
pub const MAX_PRIORITY: u8 = 9;

/// Default `PRIORITY` of a job.
pub const DEFAULT_PRIORITY: u8 = 4;

/// Maximum `DELAY_MS`.
pub const MAX_DELAY: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum `TIMEOUT_MS` of a job, and maximum `WAIT_MS`.
pub const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Maximum time limit of a single job attempt.
pub const MAX_JOB_TIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Maximum `TIMEOUT_MS` of a call.
pub const MAX_CALL: Duration = Duration::from_secs(3600);

/// Default `TIMEOUT_MS` of a call.
pub const DEFAULT_CALL: Duration = Duration::from_secs(30);

/// Maximum number of `ATTEMPTS` per job.
pub const MAX_ATTEMPTS: u32 = 100;

/// Maximum `HOPS`. A request that has been redirected or forwarded this many times is not forwarded again.
pub const MAX_HOPS: u32 = 3;

/// Maximum number of `FAILOVER` addresses that a master gives to its workers.
pub const MAX_FAILOVER: usize = 16;

/// Maximum size of an incoming discovery datagram, in bytes. A typical one is under 200 bytes.
pub const MAX_DATAGRAM_BYTES: usize = 2048;

/// Number of recent log `ENTRIES` returned for an `AGREE` without fields, enough to fill a screen.
pub const ENTRIES_SHOWN: usize = 20;

/// Maximum payload of one `APPEND` or one `SNAPSHOT` chunk, in bytes. The line stays below [`MAX_LINE_BYTES`] even if
/// escaping doubles the payload.
pub const AGREE_BYTES: usize = 24 << 10;

/// Maximum size of a ledger entry, in bytes of JSON, so that an entry always fits in a line.
pub const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Maximum size of a snapshot that a member accepts from its leader, in bytes. This is far more than the maximum
/// numbers of members, leases and settings require.
pub const MAX_SNAPSHOT_BYTES: usize = 64 << 20;

/// Maximum `TERM`, `INDEX`, member number, `FENCE` and `TICK`. Even JSON parsers that use doubles (53 bits) represent
/// it exactly, and incrementing it cannot overflow.
pub const MAX_TERM: u64 = (1 << 53) - 1;

/// Maximum size of `CONTEXT` in a leader's `HEARTBEAT`, in bytes.
pub const MAX_CONTEXT_BYTES: usize = 64;

/// Maximum size of a setting's `VALUE`, in bytes of JSON. This leaves space in the ledger entry for the name and the
/// other fields.
pub const MAX_SETTING_BYTES: usize = 4 << 10;

/// Maximum number of named leases in a group.
pub const MAX_LEASES: usize = 10_000;

/// Maximum number of members in a group, counting voters and learners.
pub const MAX_MEMBERS: usize = 256;

/// Maximum number of voters in a group. More voters slow down commits and add little safety.
pub const MAX_VOTERS: usize = 5;

/// Minimum and maximum `TTL_MS` of a lease.
pub const LEASE_TTL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));

/// Default `TTL_MS` of a lease request.
pub const DEFAULT_LEASE_TTL: Duration = Duration::from_secs(10);

/// Maximum `WAIT_MS` of `LEASE` `ACQUIRE`. To wait longer, a client repeats the request.
pub const MAX_LEASE_WAIT: Duration = Duration::from_secs(60);

/// Page size of a lease listing. A page fits in [`MAX_LINE_BYTES`] even with the longest names and holders.
pub const LEASES_PAGE: usize = 50;

/// Maximum number of workers in one loan request, offer or renewal. A master that needs more sends another request.
pub const MAX_WORKERS_NEEDED: u32 = 64;

/// Maximum number of workers in one request to adopt the workers of a dead master. A large farm needs several requests.
pub const MAX_ADOPTED: usize = 64;

/// Maximum number of adopted workers that the ledger records. It equals the maximum number of workers that one master
/// tracks.
pub const MAX_ADOPTED_WORKERS: usize = 20_000;

/// Maximum number of open loans in a group.
pub const MAX_LOANS: usize = 10_000;

/// Page size of `WHY`. Each decision takes about 300 bytes.
pub const WHY_PAGE: usize = 100;

/// Page size of `LOANS`. Each loan takes about 300 bytes.
pub const LOANS_PAGE: usize = 128;

/// Maximum `LEASE_MS` and `GRACE_MS` of a loan: one day.
pub const MAX_LEASE: Duration = Duration::from_secs(24 * 3600);
