//! A node's replica of the catalog, with scripted responses of a log server.

use common::catalog::{Catalog, Fork};
use common::internal::Selector;
use common::message::{Pull, Pulled, PulledBlock, PulledVersion, ReadCatalog};
use common::{Code, Offset, Output};

use super::*;
use crate::internal::CatalogServer;

/// The messages of one step.
fn sent(now_ms: u64, step: impl FnOnce(&mut Cx<'_>)) -> Vec<Message> {
    let (mut out, now) = (Vec::new(), Time(now_ms * 1_000_000));
    step(&mut cx(&Knobs::default(), &mut Prng::new(1), now, proxy(0), &mut out));
    let message =
        |output| if let Output::Send { message, .. } = output { Some(message) } else { None };
    out.into_iter().filter_map(message).collect()
}

fn last_pull(mut messages: Vec<Message>) -> Pull {
    let Some(Message::Pull(pull)) = messages.pop() else { panic!("no pull") };
    pull
}

/// Responds with the creation of the stream that has the version as its id and name.
fn respond(server: &mut CatalogServer, pull: &Pull, version: u64, offset: u64) -> Vec<Message> {
    let definition = StreamDefinition { name: version.to_string(), stream: StreamId(version) };
    respond_with(server, pull, (version, offset), definition.to_record().to_block())
}

fn respond_with(
    server: &mut CatalogServer,
    pull: &Pull,
    (version, offset): (u64, u64),
    body: bytes::Bytes,
) -> Vec<Message> {
    let version = Version(version);
    let pulled = Pulled {
        request: pull.request,
        after: pull.after,
        through: version,
        versions: vec![PulledVersion { version, commit_time: WallTime(1), block_count: 1 }],
        blocks: vec![PulledBlock {
            stream: StreamId::CATALOG,
            base_offset: Offset(offset),
            record_count: 1,
            bytes: body.len() as u32,
            checksum: crc32c::crc32c(&body),
        }],
        payload: body.into(),
    };
    sent(0, |cx| server.handle_message(cx, log_server(0), pulled.into()))
}

/// A replica at v2000, and its outstanding pull.
fn loaded() -> (CatalogServer, Pull) {
    let mut server = CatalogServer::new(Timer(0));
    let first = last_pull(sent(0, |cx| server.follow(cx, &plan(1, &[""], 1, 1))));
    let next = last_pull(respond(&mut server, &first, 2000, 0));
    (server, next)
}

#[test]
fn the_next_epochs_proxy_pulls_only_what_the_node_lacks() {
    for (recovery_version, after) in [(3000, 2000), (1999, 0)] {
        let next = EpochPlan {
            epoch: EPOCH.plus(1),
            recovery_version: Version(recovery_version),
            first_version: Version(recovery_version + FENCE_JUMP_VERSIONS),
            ..plan(1, &[""], 1, 1)
        };
        let (mut server, _) = loaded();
        sent(0, |cx| server.begin_epoch(cx, &next));
        let mut proxy = server.new_proxy(&next, 0);
        assert_eq!(last_pull(sent(0, |cx| proxy.start(cx))).after, Version(after));
        assert_eq!(proxy.catalog.get().contains(StreamId(2000)), after > 0);
    }
}

#[test]
fn a_lookup_waits_for_its_version_but_not_for_ever() {
    let (mut server, _) = loaded();
    let mut ask = |version| {
        let selectors = vec![Selector::Name("2500".into())];
        let read = ReadCatalog { at_least: Version(version), selectors, ..ReadCatalog::default() };
        sent(0, |cx| server.handle_message(cx, client(0), read.into()))
    };
    let pull = last_pull(ask(2500));
    assert_eq!((pull.want, ask(9000)), (Version(2500), vec![]));
    let [Message::CatalogExcerpt(excerpt), Message::Pull(next)] =
        &respond(&mut server, &pull, 2500, 1)[..]
    else {
        panic!("no response")
    };
    assert_eq!(Vec::from_iter(excerpt.to_catalog().iter()), [("2500", StreamId(2500))]);
    assert_eq!(next.want, Version(9000));
    let last = sent(1000, |cx| server.handle_timer(cx)).pop();
    assert!(matches!(last, Some(Message::Refused(of)) if of.refusal.code() == Code::Recovering));
}

#[test]
fn a_replica_starts_over_when_a_restore_has_replaced_its_records() {
    let (mut server, pull) = loaded();
    assert_eq!(last_pull(respond(&mut server, &pull, 9000, 0)).after, Version::ZERO);
    assert_eq!(server.counts(), (0, 0));
}

#[test]
fn a_step_serves_a_bounded_share_of_the_lookups_that_are_due() {
    let (mut server, pull) = loaded();
    for number in 0..8 {
        let selectors = vec![Selector::Tables; common::internal::LOOKUP_STREAMS_MAX / 2];
        let read = ReadCatalog { request: RequestId(number), at_least: Version(2500), selectors };
        sent(0, |cx| server.handle_message(cx, client(0), read.into()));
    }
    let served = |sent: Vec<Message>| {
        sent.iter().filter(|message| matches!(message, Message::CatalogExcerpt(_))).count()
    };
    assert_eq!(served(respond(&mut server, &pull, 2500, 1)), 2);
    assert_eq!([(); 4].map(|()| served(sent(0, |cx| server.handle_timer(cx)))), [2, 2, 2, 0]);
}

#[test]
fn lookups_for_distant_versions_give_way_to_others() {
    let (mut server, _) = loaded();
    let mut ask = |number, version| {
        let selectors = vec![Selector::Name("x".repeat(7 << 20))];
        let read =
            ReadCatalog { request: RequestId(number), at_least: Version(version), selectors };
        let all = sent(0, |cx| server.handle_message(cx, client(0), read.into()));
        let responses = all.iter().filter(|message| !matches!(message, Message::Pull(_)));
        Vec::from_iter(responses.map(|of| (of.name(), of.answers().unwrap().0)))
    };
    (1..=4).for_each(|number| assert_eq!(ask(number, u64::MAX), []));
    assert_eq!(ask(5, 2000), [("Refused", 4), ("CatalogExcerpt", 5)]);
}

#[test]
fn lookups_fail_only_if_every_log_server_is_damaged() {
    let mut server = CatalogServer::new(Timer(0));
    let pull = last_pull(sent(0, |cx| server.follow(cx, &plan(1, &[""], 2, 2))));
    let read = ReadCatalog { at_least: Version(9000), ..ReadCatalog::default() };
    sent(0, |cx| server.handle_message(cx, client(0), read.into()));
    let responses = [0, 1].map(|place| {
        let refusal = common::Refusal::new(Code::Corrupt, "a checksum");
        let refused = common::message::Refused { request: pull.request, refusal };
        let all = sent(0, |cx| server.handle_message(cx, log_server(place), refused.into()));
        Vec::from_iter(all.iter().map(Message::name))
    });
    assert_eq!(responses, [["Pull"], ["Refused"]]);
}

#[test]
fn a_snapshot_is_used_only_if_the_log_has_its_last_block_and_no_later_fork() {
    let restart = |recovery_version| {
        let plan =
            EpochPlan { recovery_version: Version(recovery_version), ..plan(1, &[""], 1, 1) };
        let mut server = CatalogServer::new(Timer(0));
        server.resume(loaded().0.snapshot().unwrap());
        let pull = last_pull(sent(0, |cx| server.follow(cx, &plan)));
        (server, pull)
    };
    assert_eq!(restart(1999).1.after, Version::ZERO);
    for (version, offset, after) in [(2000, 0, 2000), (2000, 1, 0), (2001, 0, 0)] {
        let (mut server, pull) = restart(3000);
        assert_eq!((pull.after, server.counts().0), (Version(1999), 0));
        let next = last_pull(respond(&mut server, &pull, version, offset));
        assert_eq!((next.after, server.counts().0), (Version(after), usize::from(after > 0)));
    }
    let (mut server, pull) = restart(3000);
    let next = last_pull(respond(&mut server, &pull, 2000, 0));
    let [fork, _] =
        Fork::new(Version(2000), Version(2500)).records(Catalog::default(), StreamId(2001));
    let next = last_pull(respond_with(&mut server, &next, (2500, 1), fork.to_block()));
    assert_eq!((next.after, server.counts().0), (Version::ZERO, 0));
}
