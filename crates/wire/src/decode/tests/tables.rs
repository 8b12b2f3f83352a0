//! Checks the manual's field tables against the message declarations: field names, types, and whether they are
//! required.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::nodes::HELLO_FLAGS;
use crate::declaration::declare::Declared;
use crate::declaration::parts::{FieldError, JsonParts};
use crate::*;

const PROTOCOL: &str = include_str!("../../../../../protocol.md");
const DOCTOR: &str = include_str!("../../../../../docs/protocol/monitoring.md");
const GOSSIP: &str = include_str!("../../../../../docs/protocol/gossip.md");
const AGREEMENT: &str = include_str!("../../../../../docs/protocol/agreement.md");
const LOANS: &str = include_str!("../../../../../docs/protocol/loans.md");
const SLOTS: &str = include_str!("../../../../../docs/protocol/slots.md");
const BROADCAST: &str = include_str!("../../../../../docs/protocol/broadcast.md");
const BATCHES: &str = include_str!("../../../../../docs/protocol/batches.md");
const HISTORY: &str = include_str!("../../../../../docs/protocol/history.md");
const CONTROL: &str = include_str!("../../../../../docs/protocol/control.md");
const VALUES: &str = include_str!("../../../../../docs/protocol/values.md");
const OUTPUT: &str = include_str!("../../../../../docs/protocol/output.md");

/// The keys and the reader of a declared message type.
struct Message {
    keys: &'static [&'static str],
    read: fn(&JsonParts<'_>) -> Result<(), FieldError>,
}

const fn of<T: Declared>() -> Message {
    Message { keys: T::KEYS, read: |parts| T::read(parts).map(drop) }
}

/// The constant flags, which `HelloAnswer` writes after its dialects.
const FLAGS: Message = Message { keys: &FLAG_KEYS, ..of::<HelloAnswer>() };
const FLAG_KEYS: [&str; HELLO_FLAGS.len()] = {
    let mut keys = [""; HELLO_FLAGS.len()];
    let mut at = 0;
    while at < keys.len() {
        keys[at] = HELLO_FLAGS[at].key;
        at += 1;
    }
    keys
};

/// A table in the manual: its heading, its index under that heading, the messages that it describes, and the keys that
/// it may omit or add.
type ManualTable = (&'static str, usize, &'static [Message], &'static [&'static str]);

const PROTOCOL_TABLES: &[ManualTable] = &[
    ("### SUBMIT", 0, &[of::<Submit>()], &[]),
    (
        "### SUBMIT",
        1,
        &[of::<JobAnswer>(), of::<JobView>(), of::<cause::CauseCodes>()],
        &["TASK", "SERVICE", "METHOD", "AGE_MS"],
    ),
    ("### STATS", 0, &[of::<StatsAnswer>()], &[]),
    ("### JOBS", 0, &[of::<JobsQuery>()], &[]),
    ("### JOBS", 1, &[of::<JobsAnswer>(), of::<JobCounts>()], &[]),
    ("### CALL", 0, &[of::<Call>()], &[]),
    ("### CALL", 1, &[of::<CallAnswer>()], &[]),
    ("## Native workers", 1, &[of::<WorkerWelcome>(), of::<Terms>()], &["TASK", "RESPONSE"]),
    ("### HELLO", 0, &[of::<HelloAnswer>(), FLAGS, of::<Presence>(), of::<LoadReport>()], &["SERVICES"]),
    ("### NODES", 0, &[of::<NodesAnswer>()], &[]),
    ("### NODES", 1, &[of::<NodeEntry>(), of::<LoadReport>()], &["GROUP_ID", "LEADS"]),
    ("### WORKERS", 0, &[of::<WorkerView>()], &[]),
    ("### LOAD", 0, &[of::<LoadAnswer>(), of::<LoadReport>()], &[]),
    ("### EVENTS", 0, &[of::<Event>()], &["TASK"]),
    ("### WHY", 0, &[of::<WhyQuery>()], &[]),
];

const AGREEMENT_TABLES: &[ManualTable] = &[
    ("## In HEARTBEAT and HELLO", 0, &[of::<GroupPresence>()], &[]),
    ("## The proof of the key", 0, &[of::<Proof>()], &["PROVED", "PROTOCOL"]),
    ("## The common header", 0, &[of::<Envelope>()], &[]),
    ("## ELECT", 0, &[of::<ElectAnswer>()], &["LEADER_RAFT_ID", "LEADER_NAME", "LEADER_ADDRESS", "LEADER_STATUS"]),
    ("## ELECT", 1, &[of::<ElectKind>()], &["KIND"]),
    ("## ELECT", 2, &[of::<ElectVote>()], &["KIND"]),
    ("## AGREE", 0, &[of::<LedgerAnswer>()], &[]),
    ("## AGREE", 1, &[of::<AgreeKind>(), of::<VoterSets>()], &["KIND"]),
    ("## AGREE", 3, &[of::<AgreeAnswerKind>()], &["KIND", "HINT_TERM"]),
    ("## MEMBERS", 0, &[of::<MembersAction>(), of::<Admit>()], &["ACTION"]),
    ("## Exercise groups", 0, &[of::<crate::exercise::ExerciseAnswer>()], &[]),
    ("## SETTINGS", 0, &[of::<SettingsQuery>()], &[]),
    ("## LEASE", 0, &[of::<Lease>()], &[]),
    ("## LEASE", 1, &[of::<LeaseAction>()], &["ACTION", "NAME"]),
];

const BATCHES_TABLES: &[ManualTable] = &[
    ("## More fields of SUBMIT", 0, &[of::<JobOptions>()], &[]),
    ("## RECORDS", 0, &[of::<RecordsQuery>()], &[]),
    (
        "## RECORDS",
        1,
        &[of::<JobRecord>(), of::<JobOptions>(), of::<traffic::TransferProgress>()],
        &["RESULT", "FILES", "VARIABLES"],
    ),
    ("## BATCHES and QUEUES", 0, &[of::<NamesQuery>()], &[]),
    ("## Incomplete batches", 0, &[of::<crate::batch::Gaps>()], &[]),
    ("## Listing one batch", 0, &[of::<crate::batch::BatchQuery>()], &[]),
    ("## Listing one batch", 1, &[of::<crate::batch::BatchJob>()], &[]),
    ("## TIMELINE", 0, &[of::<crate::timeline::TimelineQuery>()], &[]),
    ("## TIMELINE", 1, &[of::<crate::timeline::TimelineAnswer>()], &[]),
    ("## TIMELINE", 2, &[of::<crate::timeline::AttemptKind>()], &[]),
];
const DOCTOR_TABLES: &[ManualTable] = &[
    ("## Messages", 0, &[of::<doctor::DoctorAnswer>()], &[]),
    ("## Messages", 1, &[of::<doctor::DiskAnswer>()], &[]),
    ("## Messages", 2, &[of::<crate::expiry::CredentialLifetime>()], &[]),
];
const GOSSIP_TABLES: &[ManualTable] = &[
    ("## Rumors", 0, &[of::<gossip::Rumor>()], &[]),
    ("## Rumors", 1, &[of::<gossip::Profile>(), of::<LoadReport>()], &[]),
    ("## Packets", 0, &[of::<gossip::Packet>()], &[]),
    ("## Pulling the member list", 0, &[of::<gossip::Pull>()], &[]),
    ("## Pulling the member list", 1, &[of::<gossip::MemberPage>()], &[]),
];

const LOANS_TABLES: &[ManualTable] = &[
    ("### The offer and the refusal", 1, &[of::<OfferTerms>()], &["WORKER_UUID"]),
    ("### Orders to a worker", 1, &[of::<NativeMove>()], &["SERVER_ID", "REGISTER"]),
    ("## LOANS", 0, &[of::<LoansAnswer>()], &[]),
    ("## LOANS", 1, &[of::<LoanView>()], &[]),
    ("## Lending credit", 0, &[of::<crate::credit::TotalsAnswer>()], &[]),
    ("## Lending credit", 1, &[of::<crate::credit::CreditTotals>()], &[]),
];

const SLOTS_TABLES: &[ManualTable] = &[
    ("## HELLO", 0, &[of::<slots::SlotHello>()], &[]),
    ("## Neighbours and their jobs", 0, &[of::<crate::guests::GuestsAnswer>()], &[]),
    ("## Neighbours and their jobs", 1, &[of::<crate::guests::NeighbourView>()], &[]),
    ("## Neighbours and their jobs", 2, &[of::<crate::guests::GuestView>(), of::<crate::Attempt>()], &[]),
];

const BROADCAST_TABLES: &[ManualTable] = &[
    ("# BROADCAST", 0, &[of::<Broadcast>()], &[]),
    ("# BROADCAST", 1, &[of::<BroadcastAnswer>()], &[]),
    ("# BROADCAST", 2, &[of::<BroadcastResult>()], &[]),
];

const HISTORY_TABLES: &[ManualTable] = &[
    ("# HISTORY", 0, &[of::<HistoryQuery>()], &[]),
    ("# HISTORY", 1, &[of::<HistoryAnswer>()], &[]),
    ("# HISTORY", 2, &[of::<HistoryEntry>()], &[]),
    ("## ACCOUNTING", 0, &[of::<accounting::AccountingQuery>()], &[]),
    ("## ACCOUNTING", 1, &[of::<accounting::AccountingAnswer>()], &[]),
    ("## ACCOUNTING", 2, &[of::<accounting::AccountUsage>()], &[]),
];
const CONTROL_TABLES: &[ManualTable] =
    &[("# CONTROL", 0, &[of::<Control>()], &[]), ("# CONTROL", 1, &[of::<ControlAnswer>()], &[])];

const VALUES_TABLES: &[ManualTable] = &[
    ("## PUBLISH", 0, &[of::<shared::Publish>()], &["VALUE"]),
    ("## READ", 0, &[of::<shared::Entry>()], &[]),
    ("## KEYS", 0, &[of::<shared::Keys>()], &[]),
];

const OUTPUT_TABLES: &[ManualTable] = &[("# What jobs print", 0, &[of::<JobOutput>()], &["TASK", "EVENT", "ID"])];

/// The rows of the tables below a heading, up to the next heading of any level.
fn tables<'a>(page: &'a str, heading: &str) -> Vec<Vec<Vec<&'a str>>> {
    let rest = page.lines().skip_while(|line| *line != heading).skip(1);
    let mut in_code = false;
    let mut tables: Vec<Vec<Vec<&str>>> = Vec::new();
    let mut is_open = false;
    for line in rest {
        in_code ^= line.starts_with("```");
        if line.starts_with('#') && !in_code {
            break;
        }
        let is_row = line.starts_with('|') && !in_code;
        if is_row && !is_open {
            tables.push(Vec::new());
        }
        if let (true, Some(table)) = (is_row, tables.last_mut()) {
            table.push(line.trim_matches('|').split(" | ").map(str::trim).collect());
        }
        is_open = is_row;
    }
    tables
}

/// Extracts the keys in backticks from a table cell.
fn keys(cell: &str) -> impl Iterator<Item = &str> {
    let is_key = |word: &&str| {
        !word.is_empty() && word.bytes().all(|byte| byte == b'_' || byte.is_ascii_uppercase() || byte.is_ascii_digit())
    };
    cell.split('`').skip(1).step_by(2).filter(is_key)
}

/// The fields in a table, each with its type and whether it is required.
type DocumentedFields<'a> = BTreeMap<&'a str, (&'a str, Option<&'a str>)>;

fn documented_fields<'a>(table: &[Vec<&'a str>]) -> DocumentedFields<'a> {
    let header = &table[0];
    let column = |name: &str| header.iter().position(|title| title.starts_with(name));
    let field = column("field").unwrap_or(0);
    let field_type = column("type");
    let required = column("required");
    let mut documented = DocumentedFields::new();
    for row in &table[2..] {
        let cell = |at: Option<usize>| at.and_then(|at| row.get(at).copied());
        for key in keys(row[field]) {
            documented.insert(key, (cell(field_type).unwrap_or_default(), cell(required)));
        }
        // The row for `WAIT_MS` also documents `"WAIT":true`.
        if row[field].contains("`WAIT_MS`") && cell(field_type).is_some_and(|text| text.contains("\"WAIT\"")) {
            documented.insert("WAIT", ("boolean", None));
        }
    }
    documented
}

/// A valid value for a field, given the "expected" part of its error message.
fn example(expected: &str) -> &'static str {
    match expected {
        _ if expected.contains("a whole number") => "1000",
        _ if expected.contains("true or false") => "true",
        _ if expected.contains("host:port") => "\"h:1\"",
        _ if expected.contains("a list of two") => "[0,0]",
        _ if expected.contains("a list") => "[]",
        _ if expected.contains("a number") || expected.contains("a percentage") => "1.5",
        _ if expected.contains("master or worker") => "\"master\"",
        _ if expected.contains("UNKNOWN, ALIVE") => "\"ALIVE\"",
        _ if expected.contains("the kind of an event") => "\"HOT\"",
        _ if expected.contains("DRAIN, RESUME") => "\"DRAIN\"",
        _ if expected.contains("configured") => "\"configured\"",
        _ => "\"00000000\"",
    }
}

/// Discovers a message's required fields from its error messages, and guesses a valid value for each.
fn required(message: &Message) -> BTreeMap<String, &'static str> {
    let mut fields: BTreeMap<String, &'static str> = BTreeMap::new();
    loop {
        let Err(error) = read(message, &fields) else { return fields };
        let Some((key, expected)) = error.detail[1..].split_once("` is missing; expected ") else { return fields };
        fields.insert(key.to_owned(), example(expected));
    }
}

fn read(message: &Message, fields: &BTreeMap<String, &'static str>) -> Result<(), FieldError> {
    let fields: Vec<String> = fields.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
    let text = format!("{{{}}}", fields.join(","));
    (message.read)(&JsonParts::read(&text).unwrap())
}

/// The manual's name for a field's type, inferred from the error for an invalid value. `None` if that value is
/// accepted.
fn type_of(message: &Message, key: &str) -> Option<&'static str> {
    let mut fields = required(message);
    fields.insert(key.to_owned(), "{}");
    let error = read(message, &fields).err()?;
    let expected = error.detail.strip_prefix(&format!("`{key}` is an object, {{}}; expected "))?;
    Some(match expected {
        _ if expected.starts_with("a whole number") => "integer",
        _ if expected.starts_with("true or false") => "boolean",
        _ if expected.starts_with("a list of two") => "two",
        _ if expected.starts_with("a list") => "list",
        _ if expected.starts_with("a number") || expected.starts_with("a percentage") => "number",
        _ => "string",
    })
}

#[test]
fn the_tables_of_fields_in_the_manual_are_those_of_the_messages() {
    let pages = [
        (PROTOCOL, PROTOCOL_TABLES),
        (GOSSIP, GOSSIP_TABLES),
        (AGREEMENT, AGREEMENT_TABLES),
        (BATCHES, BATCHES_TABLES),
        (DOCTOR, DOCTOR_TABLES),
        (LOANS, LOANS_TABLES),
        (OUTPUT, OUTPUT_TABLES),
        (SLOTS, SLOTS_TABLES),
        (BROADCAST, BROADCAST_TABLES),
        (VALUES, VALUES_TABLES),
        (HISTORY, HISTORY_TABLES),
        (CONTROL, CONTROL_TABLES),
    ];
    let mut types = 0;
    let mut needs = 0;
    for (page, expected) in pages {
        for (heading, nth, messages, except) in expected {
            let tables = tables(page, heading);
            let table = tables.get(*nth).unwrap_or_else(|| panic!("{heading} has no table {nth}"));
            let documented = documented_fields(table);
            let here = format!("{heading}, table {nth}");
            let listed: BTreeSet<&str> = documented.keys().copied().filter(|key| !except.contains(key)).collect();
            let all = messages.iter().flat_map(|message| message.keys.iter().copied());
            let declared: BTreeSet<&str> = all.filter(|key| !key.is_empty() && !except.contains(key)).collect();
            assert_eq!(listed, declared, "{here}: the manual, and what is declared");
            for message in *messages {
                let must = required(message);
                for key in message.keys.iter().filter(|key| listed.contains(**key)) {
                    let (field_type, need) = documented[key];
                    let words = ["integer", "boolean", "list", "number", "string"];
                    // Skip the type check for a row that describes several fields of different types.
                    let mut types_here = field_type.split([',', ';']).map(str::trim_start);
                    let mut word = words.into_iter().find(|word| field_type.starts_with(word));
                    if types_here.by_ref().skip(1).any(|more| words.iter().any(|word| more.starts_with(word))) {
                        word = None;
                    }
                    if let (Some(word), Some(found)) = (word, type_of(message, key)) {
                        assert_eq!(word, found, "{here}: the type of {key}");
                        types += 1;
                    }
                    if let Some(need @ ("yes" | "no")) = need.map(|need| need.split(',').next().unwrap_or_default()) {
                        assert_eq!(need == "yes", must.contains_key(*key), "{here}: whether {key} is required");
                        needs += 1;
                    }
                }
            }
        }
    }
    assert!(types > 60 && needs > 15, "{types} types and {needs} needs were compared");
}
