use mutirao_state_machine::rng::Rng;
use mutirao_wire::shared::{MAX_VALUE_BYTES, PIECE_BYTES, Replicated};
use mutirao_wire::{Body, MAX_LINE_BYTES, Message, decode, encode};

use super::table::MAX_TOMBSTONES;
use super::*;

const START: Time = Time::ZERO;
const LINK: LinkId = LinkId(2);

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn node(name: &str) -> SharedValues {
    SharedValues::new(ServerId::new(name).unwrap(), Vec::new(), seconds(1000), START)
}

fn address() -> Address {
    Address::of(([127, 0, 0, 1], 1).into())
}

fn write(values: &mut SharedValues, key: &str, value: Option<Arc<[u8]>>) -> Result<(), ValueRefusal> {
    values.publish(key, value, None, START)?;
    values.poll_batch().unwrap();
    values.on_stored(true, START);
    Ok(())
}

fn text(text: &str) -> Option<Arc<[u8]>> {
    Some(text.as_bytes().into())
}

fn as_line(body: Body) -> Body {
    let mut line = Vec::new();
    encode(&Message::plain(body), &mut line);
    assert!(line.len() < MAX_LINE_BYTES - 200);
    decode(line.trim_ascii_end()).unwrap().body
}

fn poll_notice(values: &mut SharedValues) -> Option<ValuesNotice> {
    std::iter::from_fn(|| values.poll_effect()).find_map(|effect| match effect {
        mutirao_state_machine::Effect::Notice(notice) => Some(notice),
        _ => None,
    })
}

/// Runs a repair of `to` from `from`, and returns the number of requests.
fn repair(to: &mut SharedValues, from: &mut SharedValues, now: Time, channel: fn(Body) -> Body) -> usize {
    let mut requests = 0;
    let was_ready = to.is_ready();
    to.compare_digest(address(), from.table.digest, now);
    while let Some(notice) = poll_notice(to) {
        if let ValuesNotice::SendRequest { request, .. } = notice {
            assert_eq!(to.is_ready(), was_ready);
            to.on_answer(address(), from.on_request(LINK, &request, now).ok().map(channel), now);
            requests += 1;
        }
    }
    requests
}

#[test]
fn a_repair_fetches_all_values_and_readiness_needs_a_ready_source() {
    let mut full = node("a");
    let mut new = node("b");
    full.stop_waiting();
    (0..3000).for_each(|key| write(&mut full, &key.to_string(), text("v").filter(|_| key % 7 > 0)).unwrap());
    for (at, unit) in ["\0", "\"", "€", "ab\n"].iter().enumerate() {
        for count in [0, PIECE_BYTES / 3, PIECE_BYTES, PIECE_BYTES + 1] {
            write(&mut full, &format!("{at}/{count}"), text(&unit.repeat(count))).unwrap();
        }
    }
    assert_eq!((repair(&mut new, &mut node("starting"), START, as_line), new.is_ready()), (1, false));
    assert_eq!(repair(&mut new, &mut full, START, as_line), 0, "repairs have a pause between them");
    repair(&mut new, &mut full, START + seconds(1), as_line);
    assert!(new.is_ready() && new.table.all().eq(full.table.all()));
    assert_eq!(repair(&mut new, &mut full, START + seconds(2), as_line), 0);
    write(&mut full, "1", None).unwrap();
    assert!(repair(&mut new, &mut full, START + seconds(3), as_line) <= 4);
    assert_eq!(new.table.digest, full.table.digest);
}

#[test]
fn limits_refuse_clients_and_delay_replicas_but_lose_nothing() {
    let mut sum = node("sum");
    let large = Some(Arc::from(vec![0xff; MAX_VALUE_BYTES]));
    (0..64).for_each(|key| sum.publish(&key.to_string(), large.clone(), None, START).unwrap());
    assert!(write(&mut sum, "more", text("v")).unwrap_err().1.contains("64 MiB"));
    sum.poll_batch();
    let version = sum.on_stored(true, START)[0].version.clone();
    write(&mut sum, "0", large.clone()).unwrap();
    let mut other = node("other");
    write(&mut other, "fits", large.clone()).unwrap();
    repair(&mut sum, &mut other, START, |body| body);
    assert_eq!(sum.table.bytes, 65 << 20);
    for key in 65..256 {
        let record =
            ValueRecord { key: key.to_string().into(), version: version.clone(), value: large.clone(), expires: None };
        sum.merge_and_store(record, false);
    }
    write(&mut other, "excess", text("v")).unwrap();
    repair(&mut sum, &mut other, START + seconds(1), as_line);
    assert_eq!((sum.table.bytes, sum.table.find(&table::hash("excess"))), (256 << 20, None));
    write(&mut sum, "0", None).unwrap();
    repair(&mut sum, &mut other, START + seconds(60), as_line);
    assert!(sum.table.live().contains_key("excess"), "it is copied once there is room");
    (2..MAX_KEYS).for_each(|key| write(&mut other, &key.to_string(), text("")).unwrap());
    assert!(write(&mut other, "more", text("")).unwrap_err().1.contains("50000 keys"));
    write(&mut other, "2", None).and_then(|()| write(&mut other, "more", text(""))).unwrap();
}

#[test]
fn only_the_oldest_tombstones_are_dropped_and_watchers_still_see_them() {
    let mut values = node("a");
    write(&mut values, "old", text("v")).unwrap();
    let expired = Arc::new(values.table.live()["old"].tombstone());
    (0..MAX_TOMBSTONES).for_each(|key| write(&mut values, &key.to_string(), None).unwrap());
    let before = values.table.latest;
    assert!(values.table.merge(&expired) && !values.table.merge(&expired));
    assert_eq!((values.table.all().count(), values.table.find(&table::hash("old"))), (MAX_TOMBSTONES, None));
    assert_eq!(values.table.after(before).next().unwrap().1, &expired);
}

#[test]
fn a_restart_counts_the_downtime_and_adopts_an_expiry_despite_a_wrong_clock() {
    let mut values = node("a");
    values.publish("k", text("v"), Some(seconds(100)), START).unwrap();
    let disk = vec![(seconds(1000), values.poll_batch().unwrap()[0].entry(START))];
    let mut nodes =
        [5, 1030, 1100].map(|wall| SharedValues::new(values.own_id.clone(), disk.clone(), seconds(wall), START));
    let left = nodes.each_mut().map(|it| it.read(LINK, "k", 0, START).and_then(|entry| entry.ttl));
    assert_eq!(left, [Some(seconds(100)), Some(seconds(70)), None]);
    let [behind, _, expired] = &mut nodes;
    repair(expired, behind, START, as_line);
    repair(behind, expired, START, as_line);
    assert!(behind.table.live().is_empty() && expired.table.live().is_empty());
}

#[test]
fn damaged_comparisons_and_wrong_pieces_change_nothing() {
    let mut values = node("a");
    let mut rng = Rng::new(1);
    let mut refused = 0;
    (0..40).for_each(|key| write(&mut values, &key.to_string(), text("v")).unwrap());
    let digest = values.table.digest;
    let entry = Entry { key: "new".to_owned(), ..values.read(LINK, "1", 0, START).unwrap() };
    for round in 0..2000 {
        let now = START + seconds(round);
        while poll_notice(&mut values).is_some() {}
        values.compare_digest(address(), Default::default(), now);
        let Some(ValuesNotice::SendRequest { request: Replicate::Compare { mut ranges }, .. }) =
            poll_notice(&mut values)
        else {
            panic!()
        };
        let at = rng.below(ranges.len() as u64) as usize;
        let byte = [0, 2, 0xff, rng.next() as u8][round as usize % 4];
        ranges.iter_mut().skip(at).take(1 + rng.below(12) as usize).for_each(|old| *old = byte);
        ranges.truncate(rng.below(600) as usize);
        refused += u32::from(values.on_request(LINK, &Replicate::Compare { ranges: ranges.clone() }, now).is_err());
        let entries = vec![Entry { size: 2 * rng.below(2), ..entry.clone() }];
        for answer in [Replicated::Compare { ranges, ready: false }, Replicated::Fetch { done: rng.next(), entries }] {
            values.on_answer(address(), Some(Body::ReplicateAnswer(Box::new(answer))), now);
        }
    }
    assert!(values.table.digest == digest && (100..1900).contains(&refused), "{refused}");
}

#[test]
fn clients_that_have_used_all_keys_or_all_bytes_leave_room_for_the_records_of_the_cluster() {
    for size in [0, MAX_VALUE_BYTES] {
        let mut values = node("a");
        let value: Option<Arc<[u8]>> = Some(vec![0; size].into());
        let fits = |nth: &usize| write(&mut values, &format!("{SCHEDULE_PREFIX}{nth}"), value.clone()).is_ok();
        assert!((0..=MAX_KEYS).take_while(fits).count() <= MAX_KEYS);
        let mut publish =
            |key: &str| values.publish_with_leases(&|name| name == "report", key, text("{}"), None, START);
        for key in ["mutirao.queue:q", "mutirao.drain:w", "mutirao.schedule:report", "mutirao.run:report"] {
            assert_eq!(publish(key), Ok(()), "{key}");
        }
        for key in ["other", "mutirao.other", "mutirao.run:other"] {
            assert_eq!(publish(key).unwrap_err().0, ErrorCode::QueueFull, "{key}");
        }
    }
}

#[test]
fn one_user_gets_half_of_the_bytes_and_may_still_replace_its_values() {
    let mut values = node("a");
    let is_refused =
        |values: &SharedValues, key: &str| values.exceeds_user_share(key, MAX_VALUE_BYTES, |it| it[..1] == key[..1]);
    for nth in 0..32 {
        assert!(!is_refused(&values, &format!("a{nth}")));
        write(&mut values, &format!("a{nth}"), Some(vec![0; MAX_VALUE_BYTES].into())).unwrap();
    }
    assert!(is_refused(&values, "a32") && !is_refused(&values, "a0") && !is_refused(&values, "b0"));
}
