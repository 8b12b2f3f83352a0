//! The apps in the ledger. They need no commands of their own, so that masters of older versions can read the log.
//!
//! | name | command | content |
//! |---|---|---|
//! | `mutirao.service:web` | `SET` | the [`AppRecord`] |
//! | `mutirao.ready:web` | `SET` | the instances that get requests |
//! | `mutirao.instance:web:0a` | `ACQUIRE` | the lease of an [`Instance`] |
//!
//! An older master skips these `SET`s as unknown settings.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::apps::{AppRecord, Endpoint, MAX_APPS, Spec, Stored};
use mutirao_wire::{AppName, Command, Json, JsonReader, Lease, Object};

use super::state::Ledger;
use super::{Refusal, contradicts};

const RECORD: &str = "mutirao.service:";
const READY: &str = "mutirao.ready:";
const INSTANCE: &str = "mutirao.instance:";

/// Whether only the leader itself may use this name for a setting or a lease.
pub fn is_reserved(name: &str) -> bool {
    [RECORD, READY, INSTANCE].iter().any(|prefix| name.starts_with(prefix))
}

/// The records of all apps.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Apps {
    pub records: SortedMap<AppName, AppRecord>,
    ready: SortedMap<AppName, Vec<Endpoint>>,
    /// The last [`MAX_APPS`] apps that were removed, oldest first. Their output can still be read.
    removed: VecDeque<AppName>,
}

/// A valid `SET` about an app.
pub(super) enum Write {
    Record(AppName, Option<Box<AppRecord>>),
    Ready(AppName, Vec<Endpoint>),
}

impl Write {
    pub(super) fn read(name: &str, value: &Json) -> Result<Write, Refusal> {
        let app = |prefix| name.strip_prefix(prefix).and_then(AppName::new);
        let write = match (app(RECORD), app(READY)) {
            (Some(name), _) if value.as_str() == "null" => Some(Write::Record(name, None)),
            (Some(name), _) => AppRecord::from_json(value).map(|it| Write::Record(name, Some(Box::new(it)))),
            (_, Some(name)) => Vec::from_json(value).map(|it| Write::Ready(name, it)),
            _ => None,
        };
        write.ok_or_else(|| contradicts("`VALUE`: expected the record of a service"))
    }
}

impl Apps {
    /// The instances of an app that get requests.
    pub fn ready(&self, name: &AppName) -> &[Endpoint] {
        self.ready.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether this app exists, or was removed lately.
    pub(crate) fn is_known(&self, name: &AppName) -> bool {
        self.records.contains_key(name) || self.removed.contains(name)
    }

    /// Whether any app exists, or ever did.
    pub fn knows_any(&self) -> bool {
        !self.records.is_empty() || !self.removed.is_empty()
    }

    /// How an instance is run. `None` if its revision is neither the current one nor the fallback.
    pub(crate) fn spec_of(&self, instance: &Instance) -> Option<&Spec> {
        let record = self.records.get(&instance.app)?;
        let mut revisions = [&record.current].into_iter().chain(&record.fallback);
        revisions.find(|revision| revision.number == instance.revision).map(|revision| &revision.spec)
    }

    /// The command that stores a record. `None` removes the app.
    pub(crate) fn set_record(name: &AppName, record: Option<&AppRecord>) -> Command {
        Command::Set { name: format!("{RECORD}{name}"), value: record.map_or_else(Json::null, Stored::to_json) }
    }

    pub(crate) fn set_ready(name: &AppName, ready: Vec<Endpoint>) -> Command {
        Command::Set { name: format!("{READY}{name}"), value: ready.to_json() }
    }

    pub(super) fn apply(&mut self, write: Write) {
        if let Write::Record(name, record) = &write {
            self.removed.retain(|other| other != name);
            if record.is_none() {
                self.removed.push_back(name.clone());
            }
            self.removed.drain(..self.removed.len().saturating_sub(MAX_APPS));
        }
        match write {
            Write::Record(name, Some(record)) => drop(self.records.insert(name, *record)),
            Write::Record(name, None) => drop((self.records.remove(&name), self.ready.remove(&name))),
            Write::Ready(name, ready) => drop(self.ready.insert(name, ready)),
        }
    }

    /// Writes the list `SERVICES` of a snapshot, unless it is empty.
    pub(super) fn write<'o>(&self, object: Object<'o>) -> Object<'o> {
        if *self == Apps::default() {
            return object;
        }
        let records = self.records.iter().map(|(name, record)| (format!("{RECORD}{name}"), record.to_json()));
        let ready = self.ready.iter().map(|(name, ready)| (format!("{READY}{name}"), ready.to_json()));
        let removed = self.removed.iter().map(|name| (format!("{RECORD}{name}"), Json::null()));
        object.each("SERVICES", &records.chain(ready).chain(removed).collect::<Vec<_>>(), |(name, value), out| {
            out.push(b'\n');
            Object::begin(out).text("NAME", name).json("VALUE", value).close();
        })
    }

    pub(super) fn read(object: &JsonReader<'_>) -> Result<Apps, String> {
        let mut apps = Apps::default();
        for text in object.list("SERVICES")? {
            let item = JsonReader::read(text)?;
            let write = Write::read(&item.text("NAME")?, &item.json("VALUE"));
            apps.apply(write.map_err(|_| "`SERVICES`: expected records of services")?);
        }
        Ok(apps)
    }
}

/// The lease that allows one worker to run one instance. Each index has two, so that an instance can start before the
/// one that it replaces has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    /// The name of the lease.
    pub(crate) lease: String,
    pub(crate) app: AppName,
    pub(crate) index: u32,
    pub(crate) revision: u64,
    /// The session of a worker, a `/`, and its id.
    pub(crate) holder: String,
    /// The entry that granted the lease.
    pub(crate) grant: u64,
    /// The fencing number.
    pub(crate) fence: u64,
    pub(crate) ttl: Duration,
}

impl Instance {
    /// The command that gives a worker the lease of this index that is not `taken`. The caller sets `ahead`.
    pub(crate) fn acquire(
        (app, index): (&AppName, u32),
        record: &AppRecord,
        holder: &str,
        taken: Option<&Instance>,
    ) -> Command {
        let side = if taken.is_some_and(|instance| instance.lease.ends_with('a')) { 'b' } else { 'a' };
        let name = format!("{INSTANCE}{app}:{index}{side}");
        let holder = format!("{}/{holder}", record.current.number);
        Command::Acquire { name, holder, ttl: record.current.spec.lease, ahead: 0 }
    }

    /// The command that ends it.
    pub(crate) fn release(&self) -> Command {
        Command::Release { name: self.lease.clone(), fence: self.grant }
    }

    /// The id of the worker.
    pub(crate) fn worker(&self) -> &str {
        self.holder.split_once('/').map_or("", |(_, id)| id)
    }
}

impl Ledger {
    pub(crate) fn apps(&self) -> &Apps {
        &self.apps
    }

    /// The instances of all apps whose leases are held.
    pub(crate) fn instances(&self) -> impl Iterator<Item = Instance> {
        self.leases.beginning_with(INSTANCE).filter_map(|lease| self.as_instance(&lease))
    }

    /// The instance that this lease is for, if the lease is held.
    pub(crate) fn instance(&self, lease: &str) -> Option<Instance> {
        self.as_instance(&self.lease(lease)?)
    }

    fn as_instance(&self, lease: &Lease) -> Option<Instance> {
        let (app, instance) = lease.name.strip_prefix(INSTANCE)?.split_once(':')?;
        let (revision, holder) = lease.holder.as_ref()?.split_once('/')?;
        Some(Instance {
            app: AppName::new(app)?,
            index: instance.strip_suffix(['a', 'b'])?.parse().ok()?,
            revision: revision.parse().ok()?,
            holder: holder.to_owned(),
            grant: lease.fence,
            fence: lease.fence.saturating_add(self.ahead_of(&lease.name)),
            ttl: lease.ttl,
            lease: lease.name.clone(),
        })
    }
}
