//! The `WHY` task, which explains the state of a job, worker, peer or loan, and lists the node's recent decisions.

use std::time::Duration;

use crate::declaration::declare::{
    Declared, FieldValue, Flat, MAX_TEXT_BYTES, MessageText, MoreFlag, OrDefault, PagedList, declare, maybe,
};
use crate::declaration::parts::{FieldError, JsonParts};
use crate::declaration::schema::{FieldSchema, Schema, field};
use crate::encode::ObjectWriter;
use crate::facts::{Facts, FactsList};
use crate::software::SoftwareAdvice;
use crate::{JobId, JobRef, LoanId, MAX_ID_BYTES, ServerId};

/// The subject of a `WHY` request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WhyQuery {
    /// `JOB_ID` or `KEY`: why the job waits, failed, or is not done.
    Job(JobRef),
    /// `WORKER_UUID`, the id or name of a worker: why the worker is where it is, and why it is lent or not.
    Worker(ServerId),
    /// `PEER`, which is a `SERVER_ID`, a name or `host:port`: why the peer has its status.
    Peer(String),
    /// `LOAN_ID`: why the loan has its status.
    Loan(LoanId),
    /// No subject: the latest decisions, newest first.
    Latest {
        /// `BEFORE`: list only decisions with a smaller `SEQ`, for the next page.
        before: Option<u64>,
    },
}

/// Any text of up to [`MAX_ID_BYTES`].
const ID_SCHEMA: Schema = Schema::Text(r"^[\s\S]{1,128}$", "example");

impl Declared for WhyQuery {
    const KEYS: &'static [&'static str] = &["JOB_ID", "KEY", "WORKER_UUID", "PEER", "LOAN_ID", "BEFORE"];
    const FIELDS: &'static [FieldSchema] = &[field(
        "",
        Schema::Variants(&[
            field(
                "BEFORE",
                Schema::Optional(&Schema::Integer(1, u64::MAX)),
                "List only decisions with a smaller `SEQ`.",
            ),
            field("JOB_ID", JobId::SCHEMA, "Explain the job with this id."),
            field("KEY", ID_SCHEMA, "Explain the job with this key."),
            field("WORKER_UUID", ServerId::SCHEMA, "Explain the worker with this id or name."),
            field("PEER", ID_SCHEMA, "Explain the peer with this id, name or `host:port`."),
            field("LOAN_ID", LoanId::SCHEMA, "Explain this loan."),
        ]),
        "",
    )];

    fn read(parts: &JsonParts<'_>) -> Result<WhyQuery, FieldError> {
        let subjects = &WhyQuery::KEYS[..5];
        if let Some(second) = subjects.iter().filter(|key| parts.has_any(&[key])).nth(1) {
            let why = format!("conflicts with another field; expected one of {}", subjects.join(", "));
            return Err(FieldError::bad(second, why));
        }
        let word = |key: &str, expected: &str| {
            parts.maybe_text(key, expected, |text| (1..=MAX_ID_BYTES).contains(&text.len()).then(|| text.into_owned()))
        };
        Ok(if let Some(job) = maybe(parts, "JOB_ID")? {
            WhyQuery::Job(JobRef::Id(job))
        } else if let Some(key) = word("KEY", ServerId::FORM)? {
            WhyQuery::Job(JobRef::Key(key))
        } else if let Some(worker) = maybe(parts, "WORKER_UUID")? {
            WhyQuery::Worker(worker)
        } else if let Some(peer) = word("PEER", "the id, the name or the host:port of a peer")? {
            WhyQuery::Peer(peer)
        } else if let Some(loan) = maybe(parts, "LOAN_ID")? {
            WhyQuery::Loan(loan)
        } else {
            WhyQuery::Latest { before: parts.maybe_number("BEFORE", 1..=u64::MAX)? }
        })
    }

    fn write<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        match self {
            WhyQuery::Job(job) => job.write(object),
            WhyQuery::Worker(worker) => object.text("WORKER_UUID", worker.as_str()),
            WhyQuery::Peer(peer) => object.text("PEER", peer),
            WhyQuery::Loan(loan) => object.text("LOAN_ID", loan.as_str()),
            WhyQuery::Latest { before: Some(before) } => object.number("BEFORE", *before),
            WhyQuery::Latest { before: None } => object,
        }
    }
}

declare! {
    /// The answer to `WHY`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WhyAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `WHY`: a one-sentence explanation. Omitted if the request had no subject.
        pub why: Option<String> = "WHY" as MessageText<MAX_TEXT_BYTES>,
        /// Advice for the user of a job.
        pub advice: SoftwareAdvice = "" as Flat,
        /// `FACTS`: the workers on which jobs like this one fail.
        pub failing_workers: Vec<Facts> = "FACTS" as FactsList,
        /// `DECISIONS`: the latest decisions, or those about the subject, newest first. At most [`crate::WHY_PAGE`].
        pub decisions: Vec<Decision> = "DECISIONS" as PagedList,
        /// `MORE`: whether more decisions follow. To get them, ask again with the last `SEQ` as `BEFORE`.
        pub more: bool = "MORE" as MoreFlag,
    }
}

declare! {
    /// A decision of the node and its reasons.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Decision {
        /// `SEQ`: 1, 2, 3 ... since the node started.
        pub seq: u64 = "SEQ",
        /// `AGE_MS`: the time since the decision.
        pub age: Duration = "AGE_MS" as OrDefault,
        /// `ABOUT`: the worker, peer or loan that the decision is about.
        pub about: String = "ABOUT" as MessageText<128>,
        /// `TEXT`: a one-sentence description of the decision.
        pub text: String = "TEXT" as MessageText<MAX_TEXT_BYTES>,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobId;

    fn read(fields: &str) -> Result<WhyQuery, String> {
        let line = format!(r#"{{"TASK":"WHY"{fields}}}"#);
        WhyQuery::read(&JsonParts::read(&line).unwrap()).map_err(|error| error.detail)
    }

    #[test]
    fn a_query_has_at_most_one_subject() {
        let is = |fields: &str, query: WhyQuery| assert_eq!(read(fields), Ok(query), "{fields}");
        is("", WhyQuery::Latest { before: None });
        is(r#","BEFORE":7"#, WhyQuery::Latest { before: Some(7) });
        is(r#","JOB_ID":"a-1-2""#, WhyQuery::Job(JobRef::Id(JobId::new("a-1-2").unwrap())));
        is(r#","KEY":"k""#, WhyQuery::Job(JobRef::Key("k".to_owned())));
        is(r#","WORKER_UUID":"w""#, WhyQuery::Worker(ServerId::new("w").unwrap()));
        is(r#","PEER":"10.0.0.1:9101""#, WhyQuery::Peer("10.0.0.1:9101".to_owned()));
        is(r#","LOAN_ID":"l-1""#, WhyQuery::Loan(LoanId::new("l-1").unwrap()));
    }

    #[test]
    fn errors_name_the_field_and_what_was_expected() {
        let error = |fields: &str, field: &str, expected: &str| {
            let detail = read(fields).unwrap_err();
            assert!(detail.contains(&format!("`{field}`")) && detail.contains(expected), "{detail}");
        };
        error(r#","PEER":"p","LOAN_ID":"l""#, "LOAN_ID", "expected one of JOB_ID, KEY, WORKER_UUID, PEER, LOAN_ID");
        error(r#","LOAN_ID":"a b""#, "LOAN_ID", "the id of a loan");
        error(r#","PEER":5"#, "PEER", "expected the id, the name");
        error(r#","BEFORE":0"#, "BEFORE", "expected");
    }
}
