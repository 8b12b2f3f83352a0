//! Tests forwarding between workers over loopback, using a minimal master with a real tracker.

use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use mutirao_auth::Secret;
use mutirao_files::link::{
    ForwarderReferral, LinkAction, LinkPool, ObjectPart, ObjectSink, TransferLink, TransferPeer, parts_size,
};
use mutirao_files::local::LocalObjects;
use mutirao_wire::time::Time;

use super::feed::Fetcher;
use super::port::{ForwardCache, ForwardPort};
use super::tracker::ForwardTracker;
use super::*;
use crate::admission::UplinkLoad;

fn content() -> Vec<u8> {
    Vec::from_iter(0..250).repeat(10_000)
}

#[derive(Default)]
struct TrackingMaster {
    tracker: Mutex<ForwardTracker>,
    sent: Mutex<u64>,
}

impl TrackingMaster {
    fn route(&self, request: &LinkRequest) -> io::Result<LinkAnswer> {
        let route = locked(&self.tracker).answer(request, UplinkLoad::Sending, Time::ZERO)?;
        Ok(LinkAnswer { route: Some(route), ..LinkAnswer::default() })
    }

    fn serve(&self, mut link: TransferLink) -> io::Result<()> {
        loop {
            let request = link.read_request()?;
            if request.action == LinkAction::Source {
                link.answer(self.route(&request))?;
                continue;
            }
            *locked(&self.sent) += parts_size(&request.objects);
            let local = LocalObjects {
                contents: [(request.objects[0].0, content())].into_iter().collect(),
                ..LocalObjects::default()
            };
            link.answer_with_objects(&request.objects, &mut &local)?;
        }
    }
}

/// A worker whose cache has one object.
struct ForwardingWorker {
    port: Arc<ForwardPort>,
    cache: Arc<ForwardCache>,
    bytes: Arc<Mutex<Vec<u8>>>,
}

impl ObjectSink for &ForwardingWorker {
    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>> {
        Ok(Vec::from_iter(locked(&self.bytes).is_empty().then(|| (Object::of(&content()), 0))))
    }

    fn receive(&mut self, (object, _): ObjectPart, bytes: &mut dyn Read) -> io::Result<()> {
        let mut all = Vec::new();
        bytes.read_to_end(&mut all)?;
        object.check(Object::of(&all)).map(|()| *locked(&self.bytes) = all)
    }
}

/// Fetches the object on a new worker. Returns the worker and the number of bytes that came from the master.
fn fetch(master: &Arc<TrackingMaster>) -> (ForwardingWorker, u64) {
    let bytes = Arc::new(Mutex::new(Vec::new()));
    let stored = Arc::clone(&bytes);
    let port = ForwardPort::open(Ipv4Addr::LOCALHOST.into(), 0).unwrap();
    let read = move |_, from| Ok(Box::new(io::Cursor::new(locked(&stored)[from as usize..].to_vec())) as _);
    let worker = ForwardingWorker { cache: port.cache(String::new(), Box::new(read)), port, bytes };
    let connect = |_| {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let near = TcpStream::connect(listener.local_addr()?)?;
        let master = Arc::clone(master);
        std::thread::spawn(move || master.serve(TransferLink::new(Box::new(listener.accept()?.0))));
        Ok(TransferLink::new(Box::new(near)))
    };
    let fetcher =
        Fetcher { port: &worker.port, cache: &worker.cache, report: &|it| master.route(&it), is_stopped: &|| false };
    fetcher
        .fetch(
            &TransferPeer::new(&LinkPool::default(), Some(&connect), LinkRequest::default(), &|| Ok(())),
            &mut &worker,
        )
        .unwrap();
    assert!(*locked(&worker.bytes) == content());
    (worker, std::mem::take(&mut locked(&master.sent)))
}

#[test]
fn the_master_sends_only_what_a_worker_fails_to_forward() {
    let whole = content().len() as u64;
    for (fault, expected) in [("none", 0), ("ends midway", whole - 1_000_001), ("corrupt", whole), ("gone", whole)] {
        let master = Arc::default();
        let (first, sent) = fetch(&master);
        match fault {
            "ends midway" => locked(&first.bytes).truncate(1_000_001),
            "corrupt" => locked(&first.bytes)[9] ^= 1,
            "gone" => drop(first.port),
            _ => {}
        }
        assert_eq!([sent, fetch(&master).1], [whole, expected], "{fault}");
    }
}

#[test]
fn a_port_serves_only_the_objects_of_a_valid_ticket_and_only_under_its_fingerprint() {
    let (worker, _) = fetch(&Arc::default());
    let forwarder = worker.port.forwarder_info(&worker.cache);
    let object = Object::of(&content());
    let sign = |key: &str, object, expires| {
        Some(Secret::new(key).unwrap().ticket(TICKET_KIND, &digest_of(std::iter::once(object)), expires))
    };
    let ask = |action, ticket, fingerprint: &str| {
        let referral =
            ForwarderReferral { address: forwarder.address, fingerprint: fingerprint.into(), ticket: String::new() };
        let (mut link, _) = port::connect(&referral)?;
        link.send(&LinkRequest { action, ticket, objects: vec![(object, 0)], ..LinkRequest::default() })?;
        link.end()?;
        link.read_answer(&|| Ok(())).and_then(|_| link.next_object())
    };
    let valid = sign(&forwarder.key, object, u64::MAX);
    assert_eq!(ask(LinkAction::Get, valid.clone(), &forwarder.fingerprint).unwrap(), Some((object, 0)));
    assert!(ask(LinkAction::Get, valid.clone(), &mutirao_auth::fingerprint(b"another worker")).is_err());
    for (action, ticket) in [
        (LinkAction::Get, None),
        (LinkAction::Get, Some(object.to_string())),
        (LinkAction::Get, sign(&mutirao_auth::nonce(), object, u64::MAX)),
        (LinkAction::Get, sign(&forwarder.key, Object::of(b"another"), u64::MAX)),
        (LinkAction::Get, sign(&forwarder.key, object, forwarder.clock)),
        (LinkAction::Put, valid),
    ] {
        assert_eq!(ask(action, ticket, &forwarder.fingerprint).unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}
