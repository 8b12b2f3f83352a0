//! Stores apps in the ledger as settings and leases. They have no commands of their own.
//!
//! | name | command | content |
//! |---|---|---|
//! | `mutirao.service:web` | `SET` | the [`AppRecord`] |
//! | `mutirao.ready:web` | `SET` | the instances that get requests |
//! | `mutirao.instance:web:0a` | `ACQUIRE` | the lease of an [`InstanceLease`] |

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_wire::apps::{AppRecord, Endpoint, JsonRecord, MAX_APPS, Spec};
use mutirao_wire::{AgreeKind, AppName, Command, Json, JsonReader, Lease, LedgerEntry, LedgerItem, ObjectWriter};

use super::state::Ledger;
use super::{LedgerRefusal, contradicts};

const RECORD_PREFIX: &str = "mutirao.service:";
const READY_PREFIX: &str = "mutirao.ready:";
const INSTANCE_PREFIX: &str = "mutirao.instance:";

/// Whether only the leader itself may use this name for a setting or a lease.
pub fn is_reserved(name: &str) -> bool {
    [RECORD_PREFIX, READY_PREFIX, INSTANCE_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a leader's message may carry the record of an app. A part of a snapshot cannot be read, so it may.
pub fn may_hold_apps(message: &AgreeKind) -> bool {
    let is_about_app = |entry: &LedgerEntry| match &entry.what {
        LedgerItem::Command(command) => matches!(&**command, Command::Set { name, .. } if is_reserved(name)),
        LedgerItem::Empty | LedgerItem::Change(_) => false,
    };
    match message {
        AgreeKind::Append { entries, .. } => entries.iter().any(is_about_app),
        AgreeKind::Heartbeat { .. } => false,
        AgreeKind::Snapshot { offset: 0, done: true, data, .. } => {
            !Ledger::restored(data).is_ok_and(|ledger| !ledger.apps.knows_any())
        }
        AgreeKind::Snapshot { .. } => true,
    }
}

/// The records of all apps.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct LedgerApps {
    pub records: BTreeMap<AppName, AppRecord>,
    ready: BTreeMap<AppName, Vec<Endpoint>>,
    /// The last [`MAX_APPS`] apps that were removed, oldest first. Their output can still be read.
    removed: VecDeque<AppName>,
}

/// A parsed `SET` command that changes an app.
pub(super) enum AppWrite {
    Record(AppName, Option<Box<AppRecord>>),
    Ready(AppName, Vec<Endpoint>),
}

impl AppWrite {
    pub(super) fn read(name: &str, value: &Json) -> Result<AppWrite, LedgerRefusal> {
        let app = |prefix| name.strip_prefix(prefix).and_then(AppName::new);
        let write = match (app(RECORD_PREFIX), app(READY_PREFIX)) {
            (Some(name), _) if value.as_str() == "null" => Some(AppWrite::Record(name, None)),
            (Some(name), _) => AppRecord::from_json(value).map(|it| AppWrite::Record(name, Some(Box::new(it)))),
            (_, Some(name)) => Vec::from_json(value).map(|it| AppWrite::Ready(name, it)),
            _ => None,
        };
        write.ok_or_else(|| contradicts("`VALUE`: expected the record of a service"))
    }
}

impl LedgerApps {
    /// The instances of an app that are ready to receive requests.
    pub fn ready(&self, name: &AppName) -> &[Endpoint] {
        self.ready.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether this app exists or was recently removed.
    pub(crate) fn is_known(&self, name: &AppName) -> bool {
        self.records.contains_key(name) || self.removed.contains(name)
    }

    /// Whether any app exists, or ever did.
    pub fn knows_any(&self) -> bool {
        !self.records.is_empty() || !self.removed.is_empty()
    }

    /// An instance's spec. `None` if its revision is neither the current one nor the fallback.
    pub(crate) fn spec_of(&self, instance: &InstanceLease) -> Option<&Spec> {
        let record = self.records.get(&instance.app)?;
        let mut revisions = [&record.current].into_iter().chain(&record.fallback);
        revisions.find(|revision| revision.number == instance.revision).map(|revision| &revision.spec)
    }

    /// The command that stores a record. `None` removes the app.
    pub(crate) fn set_record(name: &AppName, record: Option<&AppRecord>) -> Command {
        Command::Set {
            name: format!("{RECORD_PREFIX}{name}"),
            value: record.map_or_else(Json::null, JsonRecord::to_json),
        }
    }

    pub(crate) fn set_ready(name: &AppName, ready: Vec<Endpoint>) -> Command {
        Command::Set { name: format!("{READY_PREFIX}{name}"), value: ready.to_json() }
    }

    pub(super) fn apply(&mut self, write: AppWrite) {
        if let AppWrite::Record(name, record) = &write {
            self.removed.retain(|other| other != name);
            if record.is_none() {
                self.removed.push_back(name.clone());
            }
            self.removed.drain(..self.removed.len().saturating_sub(MAX_APPS));
        }
        match write {
            AppWrite::Record(name, Some(record)) => drop(self.records.insert(name, *record)),
            AppWrite::Record(name, None) => drop((self.records.remove(&name), self.ready.remove(&name))),
            AppWrite::Ready(name, ready) => drop(self.ready.insert(name, ready)),
        }
    }

    /// Writes the list `SERVICES` of a snapshot, unless it is empty.
    pub(super) fn write<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        if *self == LedgerApps::default() {
            return object;
        }
        let records = self.records.iter().map(|(name, record)| (format!("{RECORD_PREFIX}{name}"), record.to_json()));
        let ready = self.ready.iter().map(|(name, ready)| (format!("{READY_PREFIX}{name}"), ready.to_json()));
        let removed = self.removed.iter().map(|name| (format!("{RECORD_PREFIX}{name}"), Json::null()));
        object.each("SERVICES", &records.chain(ready).chain(removed).collect::<Vec<_>>(), |(name, value), out| {
            out.push(b'\n');
            ObjectWriter::begin(out).text("NAME", name).json("VALUE", value).close();
        })
    }

    pub(super) fn read(object: &JsonReader<'_>) -> Result<LedgerApps, String> {
        let mut apps = LedgerApps::default();
        for text in object.list("SERVICES")? {
            let item = JsonReader::read(text)?;
            let write = AppWrite::read(&item.text("NAME")?, &item.json("VALUE"));
            apps.apply(write.map_err(|_| "`SERVICES`: expected records of services")?);
        }
        Ok(apps)
    }
}

/// The lease that allows one worker to run one instance of an app. There are two leases for each instance number, so
/// that a replacement can start before the old instance has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InstanceLease {
    /// The name of the lease.
    pub(crate) lease: String,
    pub(crate) app: AppName,
    pub(crate) index: u32,
    pub(crate) revision: u64,
    /// The lease holder, as `session/worker id`.
    pub(crate) holder: String,
    /// The log index of the entry that granted the lease.
    pub(crate) grant: u64,
    /// The fencing token.
    pub(crate) fence: u64,
    pub(crate) ttl: Duration,
}

impl InstanceLease {
    /// The command that grants `holder` a lease for instance `index` of `app`. Each instance has two leases, and the
    /// one that is not `taken` is used. The caller must fill in `ahead`, the fencing token offset.
    pub(crate) fn acquire(
        (app, index): (&AppName, u32),
        record: &AppRecord,
        holder: &str,
        taken: Option<&InstanceLease>,
    ) -> Command {
        let side = if taken.is_some_and(|instance| instance.lease.ends_with('a')) { 'b' } else { 'a' };
        let name = format!("{INSTANCE_PREFIX}{app}:{index}{side}");
        let holder = format!("{}/{holder}", record.current.number);
        Command::Acquire { name, holder, ttl: record.current.spec.lease, ahead: 0 }
    }

    /// The command that releases this instance's lease.
    pub(crate) fn release(&self) -> Command {
        Command::Release { name: self.lease.clone(), fence: self.grant }
    }

    /// The id of the worker.
    pub(crate) fn worker(&self) -> &str {
        self.holder.split_once('/').map_or("", |(_, id)| id)
    }
}

impl Ledger {
    pub(crate) fn apps(&self) -> &LedgerApps {
        &self.apps
    }

    /// The instances of all apps whose leases are held.
    pub(crate) fn instances(&self) -> impl Iterator<Item = InstanceLease> {
        self.leases.with_prefix(INSTANCE_PREFIX).filter_map(|lease| self.as_instance(&lease))
    }

    /// The instance that this lease is for, if the lease is held.
    pub(crate) fn instance(&self, lease: &str) -> Option<InstanceLease> {
        self.as_instance(&self.lease(lease)?)
    }

    fn as_instance(&self, lease: &Lease) -> Option<InstanceLease> {
        let (app, instance) = lease.name.strip_prefix(INSTANCE_PREFIX)?.split_once(':')?;
        let (revision, holder) = lease.holder.as_ref()?.split_once('/')?;
        Some(InstanceLease {
            app: AppName::new(app)?,
            index: instance.strip_suffix(['a', 'b'])?.parse().ok()?,
            revision: revision.parse().ok()?,
            holder: holder.to_owned(),
            grant: lease.fence,
            fence: lease.fence.saturating_add(self.fence_offset_of(&lease.name)),
            ttl: lease.ttl,
            lease: lease.name.clone(),
        })
    }
}
