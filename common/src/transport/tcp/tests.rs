//! Real endpoints over TCP on loopback, with and without network threads, and peers that break the rules.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::super::rig::{Certificates, HANG, Side, frame, is_peer_protocol_close};
use super::super::tls::{self, ClientTls, LoadedClientTls, LoadedServerTls, ServerTls};
use super::super::*;
use super::chunk::Control;
use crate::message::{CommitKind, CommitRequest};
use crate::transport::threads::{FIXED_CONNECTIONS_MAX, LOCAL_CONNECTIONS_MAX};
use crate::wire::{self, Envelope, Frame};
use crate::{Epoch, Incarnation, KeyRange, NodeId, Peer, RequestId, Role};

/// Timeouts that an overloaded host does not reach.
fn patient() -> Options {
    Options { attempt_deadline: HANG, idle: HANG, ..Options::default() }
}

fn listening_with(tls: &ServerTls, options: &Options) -> Side {
    listening_on("127.0.0.1:0", tls, options, usize::MAX)
}

/// A server there sees its peers come from another host, 127.0.0.1.
const ELSEWHERE: &str = "127.0.0.2:0";

fn listening_on(address: &str, tls: &ServerTls, options: &Options, sockets_max: usize) -> Side {
    let sides = core::iter::repeat_with(|| Side::server_on(address, tls, options.clone()));
    sides.take(100).find(|side| side.endpoint.listen_tcp(sockets_max).is_ok()).unwrap()
}

/// A listening server, and a client.
fn pair(server: &Options, client: Options) -> (Certificates, Side, Side) {
    let certificates = Certificates::new();
    let (server, client) =
        (listening_with(&certificates.server(), server), Side::client(&certificates, client));
    (certificates, server, client)
}

async fn dial(
    side: &mut Side,
    over: Transport,
    address: String,
) -> Result<Connection, ConnectError> {
    side.endpoint.dial_over(over, 1, vec![address], None);
    match side.next().await {
        Event::Dialed { token: 1, outcome } => outcome,
        other => panic!("{other:?} instead of Dialed"),
    }
}

/// Both ends of a new TCP connection.
async fn connect(client: &mut Side, server: &mut Side) -> (Connection, Connection) {
    (dial(client, Transport::Tcp, server.address()).await.unwrap(), server.opened().await)
}

async fn refusal(client: &mut Side, server: &Side) -> CloseReason {
    let error = dial(client, Transport::Tcp, server.address()).await.unwrap_err();
    match &error.attempts[..] {
        [(_, ConnectFailure::Closed(reason))] => reason.clone(),
        _ => panic!("{error}"),
    }
}

/// A peer that completes the opening, and then does what the test wants.
async fn raw(certificates: &Certificates, server: &Side) -> TlsStream<TcpStream> {
    let loaded = LoadedClientTls::load(&certificates.client()).unwrap();
    let connector =
        TlsConnector::from(Arc::new(tls::with_client_alpn(loaded, &patient().protocols)));
    let stream = TcpStream::connect(server.address()).await.unwrap();
    let name = tls::DEVELOPMENT_NAME.try_into().unwrap();
    let mut stream = connector.connect(name, stream).await.unwrap();
    stream.write_all(&Control::Open { idle: HANG }.encode()).await.unwrap();
    stream.read_exact(&mut [0; 8]).await.unwrap();
    stream
}

#[tokio::test]
async fn every_lane_echoes_in_order_on_any_number_of_threads() {
    for (thread_count, connection_count) in [(0, 1), (1, 1), (2, 20)] {
        let (_certificates, server, mut client) = pair(&patient(), patient());
        let threads = NetworkThreads::start(thread_count).unwrap();
        server.endpoint.use_threads(&threads);
        let address = server.address();
        server.echo();
        let mut connections = Vec::new();
        for _ in 0..connection_count {
            connections.push(dial(&mut client, Transport::Tcp, address.clone()).await.unwrap());
        }
        let mut expected: BTreeMap<_, Vec<Bytes>> = BTreeMap::new();
        for number in 0..3000 / connection_count {
            for (connection, lane) in
                connections.iter().flat_map(|of| Lane::ALL.map(|lane| (of, lane)))
            {
                // The large frame moves its connection to a network thread, between small ones.
                let is_large = number == 100 && lane == Lane::Pull;
                let bytes =
                    if is_large { (20 << 20) / connection_count } else { 110 + number * 37 % 2000 };
                let whole = frame(bytes, number as u32);
                let mut pieces = Frame::from(whole.slice(..100));
                pieces.payload.push(whole.slice(100..));
                connection.try_send(lane, pieces).unwrap();
                expected.entry((connection.id(), lane)).or_default().push(whole);
            }
        }
        let mut got: BTreeMap<_, Vec<Bytes>> = BTreeMap::new();
        while got.values().map(Vec::len).sum::<usize>() < 3000 * LANES {
            let Event::Frames(inbound) = client.next().await else {
                panic!("a connection has ended")
            };
            got.entry((inbound.connection, inbound.lane))
                .or_default()
                .extend(inbound.into_frames());
        }
        assert!(got == expected, "some lane's frames differ with {thread_count} threads");
        assert!(Lane::ALL.into_iter().all(|lane| connections[0].queued_bytes(lane) == 0));
    }
}

#[tokio::test]
async fn network_threads_send_while_the_owners_thread_is_blocked() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    let threads = NetworkThreads::start(1).unwrap();
    server.endpoint.use_threads(&threads);
    let mut accepted = Vec::new();
    for _ in 0..=LOCAL_CONNECTIONS_MAX {
        let (_, connection) = connect(&mut client, &mut server).await;
        // It is announced before it gets its thread, and could otherwise take another one's slot.
        connection.try_send(Lane::Commit, frame(64, 0)).unwrap();
        client.frames(Lane::Commit, 1).await;
        accepted.push(connection);
    }
    let (bulk, local, last) = (&accepted[0], &accepted[1], accepted.last().unwrap());
    bulk.try_send(Lane::Pull, frame(1 << 20, 0)).unwrap();
    client.frames(Lane::Pull, 1).await;
    for connection in [bulk, local, last] {
        connection.try_send(Lane::Commit, frame(64, 0)).unwrap();
    }
    let deadline = tokio::time::Instant::now() + HANG;
    while bulk.queued_bytes(Lane::Commit) + last.queued_bytes(Lane::Commit) > 0 {
        assert!(tokio::time::Instant::now() < deadline, "no other thread sends");
        std::thread::yield_now();
    }
    assert_eq!(local.queued_bytes(Lane::Commit), 64, "one of the first stays on this thread");
}

#[tokio::test]
async fn only_a_crowd_of_clients_overflows_to_another_thread() {
    /// Whether a new connection's frames arrive on another thread.
    async fn overflows(client: &mut Side, over: Transport, server: &mut Side) -> bool {
        let connection = dial(client, over, server.address()).await.unwrap();
        let accepted = server.opened().await;
        connection.try_send(Lane::Commit, frame(300 << 10, 0)).unwrap();
        let Event::Frames(mut inbound) = server.next().await else { panic!("no frame") };
        let overflows = inbound.take_inspected::<()>().is_some();
        assert_eq!(accepted.is_bound_to_other_thread(), overflows && over == Transport::Quic);
        overflows
    }

    let certificates = Certificates::new();
    let node = || {
        let (tls, dialing) = (certificates.server(), certificates.client());
        let any_port = "127.0.0.1:0".parse().unwrap();
        let (endpoint, events) =
            QuicEndpoint::server(any_port, &tls, Some(&dialing), patient()).unwrap();
        endpoint.listen_tcp(usize::MAX).ok().map(|()| Side { endpoint, events })
    };
    let [mut server, mut other] = [(); 2].map(|()| (0..100).find_map(|_| node()).unwrap());
    let threads = NetworkThreads::overflow().unwrap();
    server.endpoint.use_threads(&threads);
    server.endpoint.inspect_on_threads(|_, _| ());
    let mut client = Side::client(&certificates, patient());
    let transports = [Transport::Tcp, Transport::Quic];
    for number in 0..FIXED_CONNECTIONS_MAX + 2 {
        let overflows = overflows(&mut client, transports[number % 2], &mut server).await;
        assert_eq!(overflows, number >= FIXED_CONNECTIONS_MAX, "connection {number}");
    }
    server.connect(&other).await;
    other.opened().await;
    assert!(!overflows(&mut other, Transport::Quic, &mut server).await, "it is a node's");
}

#[tokio::test]
async fn frames_queued_together_leave_in_one_write_and_urgent_ones_overtake() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    let (connection, _) = connect(&mut client, &mut server).await;
    for number in 0..1000 {
        connection.try_send(Lane::Commit, frame(64, number)).unwrap();
    }
    server.frames(Lane::Commit, 1000).await;
    let stats = connection.stats();
    assert_eq!((stats.frames_sent, stats.writes, stats.bytes_sent), (1000, 1, 64_000));

    connection.try_send(Lane::Pull, frame(40 << 20, 0)).unwrap();
    while connection.stats().writes == 1 {
        tokio::task::yield_now().await;
    }
    connection.try_send(Lane::Control, frame(64, 1)).unwrap();
    assert_eq!(server.frames(Lane::Control, 1).await, [frame(64, 1)]);
    assert!(server.frames(Lane::Pull, 1).await == [frame(40 << 20, 0)]);
}

#[tokio::test]
async fn a_full_queue_says_so_by_frames_and_by_bytes() {
    let small =
        Options { queue_frames_max: 10, frame_bytes_max: 4096, queue_bytes_max: 8192, ..patient() };
    let (_certificates, mut server, mut client) = pair(&patient(), small);
    let (connection, _) = connect(&mut client, &mut server).await;
    let send = |lane, bytes| connection.try_send(lane, frame(bytes, 0));
    (0..10).for_each(|_| send(Lane::Commit, 64).unwrap());
    assert_eq!(send(Lane::Commit, 64), Err(SendError::Full));
    assert_eq!(connection.queued_bytes(Lane::Commit), 640);
    (0..2).for_each(|_| send(Lane::Pull, 4096).unwrap());
    assert_eq!(send(Lane::Pull, 64), Err(SendError::Full));
    assert_eq!(send(Lane::Control, 4097), Err(SendError::TooLong));
    assert_eq!(send(Lane::Control, 64), Ok(()));
    connection.close(CloseCode::SHUTDOWN, "bye");
    assert_eq!(send(Lane::Pull, 64), Err(SendError::Closed));
}

#[tokio::test]
async fn an_owner_that_takes_nothing_stops_the_sender_without_a_timeout_or_a_loss() {
    let idle = Duration::from_secs(2);
    let tight = Options { inbound_bytes_max: 2 << 20, events_max: 4, idle, ..patient() };
    let (_certificates, mut server, mut client) = pair(&tight, patient());
    let (connection, _) = connect(&mut client, &mut server).await;
    let (mut sent, mut full_in_a_row) = (0, 0);
    while full_in_a_row < 50 {
        match connection.try_send(Lane::Pull, frame(1 << 20, sent)) {
            Ok(()) => (sent, full_in_a_row) = (sent + 1, 0),
            Err(error) => {
                assert_eq!(error, SendError::Full);
                full_in_a_row += 1;
                sleep(idle / 40).await;
            }
        }
    }
    // The queue's 64 MiB, the budget, and the kernel's buffers.
    assert!((64..128).contains(&sent), "{sent} MiB were taken");
    let got = server.frames(Lane::Pull, sent as usize).await;
    assert!(got.iter().zip(0..).all(|(got, number)| *got == frame(1 << 20, number)));
}

#[tokio::test]
async fn draining_delivers_what_was_queued_although_the_peer_is_sending() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    let (connection, at_server) = connect(&mut client, &mut server).await;
    for number in 0..200 {
        connection.try_send(Lane::Commit, frame(100_000, number)).unwrap();
    }
    at_server.try_send(Lane::Pull, frame(60 << 20, 0)).unwrap();
    let (drained, _) = tokio::join!(
        connection.drain(CloseCode::SHUTDOWN, "bye", HANG),
        server.frames(Lane::Commit, 200)
    );
    assert_eq!(drained, Drained::Whole);
    assert_eq!(connection.try_send(Lane::Commit, frame(64, 0)), Err(SendError::Closed));
    let bye = CloseReason::PeerClosed { code: CloseCode::SHUTDOWN, reason: "bye".to_owned() };
    assert_eq!(server.closed(&at_server).await, bye);
}

#[tokio::test]
async fn a_drain_that_the_peer_does_not_read_is_cut() {
    let (certificates, mut server, _client) = pair(&patient(), patient());
    let _peer = raw(&certificates, &server).await;
    let connection = server.opened().await;
    connection.try_send(Lane::Pull, frame(60 << 20, 0)).unwrap();
    let drained = connection.drain(CloseCode::SHUTDOWN, "bye", Duration::from_millis(100)).await;
    assert_eq!(drained, Drained::Cut);
    assert_eq!(server.closed(&connection).await, CloseReason::Local);
}

#[tokio::test]
async fn closing_the_endpoint_closes_each_connection_once_and_frees_the_port() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(connect(&mut client, &mut server).await.1.id());
    }
    server.endpoint.close(CloseCode::SHUTDOWN, "stop");
    server.endpoint.wait_idle(HANG).await;
    let stop = CloseReason::PeerClosed { code: CloseCode::SHUTDOWN, reason: "stop".to_owned() };
    for _ in 0..3 {
        let Event::Closed { connection, reason: CloseReason::Local } = server.next().await else {
            panic!("not closed by this side");
        };
        open.remove(open.binary_search(&connection).unwrap());
        assert!(matches!(client.next().await, Event::Closed { reason, .. } if reason == stop));
    }
    assert!(server.events.try_recv().is_err() && client.events.try_recv().is_err());
    super::listen(server.endpoint.local_addr().unwrap()).unwrap();
}

#[tokio::test]
async fn a_clients_local_port_stays_free_for_a_listener() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    // Another program's connection may have the same local port.
    for _ in 0..20 {
        let (_, at_server) = connect(&mut client, &mut server).await;
        if super::listen(at_server.remote()).is_ok() {
            return;
        }
    }
    panic!("no client's port could be bound");
}

#[tokio::test]
async fn an_owner_that_goes_takes_its_connections_along() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    let (connection, _) = connect(&mut client, &mut server).await;
    drop(server.events);
    assert!(matches!(client.closed(&connection).await, CloseReason::PeerClosed { .. }));
}

#[tokio::test]
async fn a_silent_peer_times_out_an_idle_one_stays_and_a_dead_one_is_gone() {
    let idle = Duration::from_secs(2);
    let (certificates, mut server, mut client) = pair(&Options { idle, ..patient() }, patient());
    let (connection, _) = connect(&mut client, &mut server).await;
    let _silent = raw(&certificates, &server).await;
    let at_server = server.opened().await;
    assert_eq!(server.closed(&at_server).await, CloseReason::IdleTimeout);
    // The client has adopted the server's shorter timeout.
    assert!(timeout(idle / 2, server.events.recv()).await.is_err());
    assert!(!connection.is_closed());

    let dead = raw(&certificates, &server).await;
    let at_server = server.opened().await;
    drop(dead);
    assert_eq!(server.closed(&at_server).await, CloseReason::PeerGone);
}

#[tokio::test]
async fn bad_input_closes_its_own_connection_only() {
    let small = Options { frame_bytes_max: 1000, ..patient() };
    let (certificates, mut server, mut client) = pair(&small, patient());
    let (good, _) = connect(&mut client, &mut server).await;

    // A health check is not reported; another protocol is.
    drop(TcpStream::connect(server.address()).await.unwrap());
    let mut http = TcpStream::connect(server.address()).await.unwrap();
    http.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_eq!(server.refused().await, CloseReason::protocol("it does not speak TLS"));

    let mut peer = raw(&certificates, &server).await;
    let at_server = server.opened().await;
    peer.write_all(&[9, 1, 0, 0]).await.unwrap();
    let expected = CloseReason::protocol("unexpected TCP chunk of kind 9, 1 bytes");
    assert_eq!(server.closed(&at_server).await, expected);

    let mut peer = raw(&certificates, &server).await;
    let at_server = server.opened().await;
    peer.get_mut().0.write_all(&[23, 3, 3, 0, 20]).await.unwrap();
    peer.get_mut().0.write_all(&[0; 20]).await.unwrap();
    assert!(matches!(server.closed(&at_server).await, CloseReason::Tls(_)));

    let (bad, at_server) = connect(&mut client, &mut server).await;
    bad.try_send(Lane::Commit, frame(64, 1)).unwrap();
    bad.try_send(Lane::Commit, frame(1001, 2)).unwrap();
    assert_eq!(server.frames(Lane::Commit, 1).await, [frame(64, 1)]);
    let reason = server.closed(&at_server).await;
    assert!(matches!(&reason, CloseReason::Protocol(what) if what.contains("1001")), "{reason:?}");
    assert!(is_peer_protocol_close(&client.closed(&bad).await));

    good.try_send(Lane::Control, frame(64, 4)).unwrap();
    assert_eq!(server.frames(Lane::Control, 1).await, [frame(64, 4)]);
}

#[tokio::test]
async fn a_handshake_that_never_ends_is_refused() {
    let hasty = Options { attempt_deadline: Duration::from_millis(100), ..patient() };
    let (_certificates, mut server, _client) = pair(&hasty, patient());
    let _silent = TcpStream::connect(server.address()).await.unwrap();
    assert_eq!(server.refused().await, CloseReason::protocol("the handshake timed out"));
}

#[tokio::test]
async fn without_a_common_protocol_both_sides_say_so() {
    let later = Options { protocols: vec!["millrace/7".to_owned()], ..patient() };
    let (_certificates, mut server, mut client) = pair(&later, patient());
    let (ours, theirs) = ("millrace/1".to_owned(), "millrace/7".to_owned());
    assert_eq!(refusal(&mut client, &server).await, CloseReason::ProtocolMismatch { ours, theirs });
    assert!(matches!(server.refused().await, CloseReason::ProtocolMismatch { .. }));
}

#[tokio::test]
async fn certificates_are_verified_both_ways_and_can_be_replaced() {
    let (ours, others) = (Certificates::new(), Certificates::new());
    let mutual = ServerTls { client_ca: Some(ours.client().ca), ..ours.server() };
    let mut server = listening_with(&mutual, &patient());
    let friend = ClientTls { identity: Some(ours.server().identity), ..ours.client() };
    for tls in [
        ours.client(),
        ClientTls { identity: Some(others.server().identity), ..ours.client() },
        ClientTls { ca: others.client().ca, ..friend.clone() },
        ClientTls { server_name: Some("elsewhere.example".to_owned()), ..friend.clone() },
    ] {
        let reason = refusal(&mut Side::client_with(&tls, patient()), &server).await;
        assert!(matches!(reason, CloseReason::Tls(_)), "{tls:?}: {reason:?}");
        assert!(matches!(server.refused().await, CloseReason::Tls(_)), "{tls:?}");
    }
    let mut client = Side::client_with(&friend, patient());
    let (_, at_server) = connect(&mut client, &mut server).await;
    let shown = tls::certificates(&ours.server().identity.certificate).unwrap();
    assert_eq!(at_server.peer_certificates(), shown);

    server.endpoint.replace_tls(LoadedServerTls::load(&others.server()).unwrap());
    assert!(matches!(refusal(&mut client, &server).await, CloseReason::Tls(_)));
    assert!(!at_server.is_closed());
}

#[tokio::test]
async fn both_transports_share_the_connection_limit() {
    let (_certificates, mut server, mut client) =
        pair(&Options { connections_max: 1, ..patient() }, patient());
    let (first, at_server) = connect(&mut client, &mut server).await;
    assert_eq!(refusal(&mut client, &server).await, CloseReason::PeerGone);
    assert_eq!(client.failure(&server).await, ConnectFailure::Closed(CloseReason::Refused));
    first.close(CloseCode::REPLACED, "make room");
    server.closed(&at_server).await;
    client.closed(&first).await;
    connect(&mut client, &mut server).await;
}

#[tokio::test]
async fn auto_prefers_tcp_and_falls_back_to_quic() {
    let (certificates, server, mut client) = pair(&patient(), patient());
    let connection = dial(&mut client, Transport::Auto, server.address()).await.unwrap();
    assert_eq!(connection.transport(), Transport::Tcp);

    let (old, other_service) = loop {
        let old = Side::server(&certificates, patient());
        if let Ok(listener) = TcpListener::bind(old.address()).await {
            break (old, listener);
        }
    };
    let answering = tokio::spawn(async move {
        let (mut stream, _) = other_service.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
    });
    let connection = dial(&mut client, Transport::Auto, old.address()).await.unwrap();
    assert_eq!(connection.transport(), Transport::Quic);

    answering.await.unwrap();
    let connection = dial(&mut client, Transport::Auto, old.address()).await.unwrap();
    assert_eq!(connection.transport(), Transport::Quic);
    let error = dial(&mut client, Transport::Tcp, old.address()).await.unwrap_err();
    assert!(error.to_string().contains(&format!("tcp://{}", old.address())), "{error}");
    let error = dial(&mut client, Transport::Auto, format!("http://{}", old.address())).await;
    assert!(error.unwrap_err().to_string().contains("unknown transport \"http\""));
}

#[tokio::test]
async fn a_client_that_waited_for_the_node_to_start_ends_up_on_tcp() {
    let certificates = Certificates::new();
    let mut client = Side::client(&certificates, patient());
    let placeholder = loop {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        if TcpListener::bind(socket.local_addr().unwrap()).await.is_ok() {
            break socket;
        }
    };
    let address = placeholder.local_addr().unwrap();
    let start = async {
        // The first QUIC packet shows that TCP has been refused.
        placeholder.recv(&mut [0]).await.unwrap();
        drop(placeholder);
        let server =
            QuicEndpoint::server(address, &certificates.server(), None, patient()).unwrap();
        server.0.listen_tcp(1).unwrap();
        server
    };
    let (connection, _server) =
        tokio::join!(dial(&mut client, Transport::Auto, address.to_string()), start);
    assert_eq!(connection.unwrap().transport(), Transport::Tcp);
}

fn commit(payload_bytes: usize) -> Envelope {
    let peer = Peer { node: NodeId(1), incarnation: Incarnation(1) };
    let request = CommitRequest {
        reads: (0..payload_bytes % 6).map(|_| KeyRange::point(b"key")).collect(),
        payload: Bytes::from(vec![7; payload_bytes]).into(),
        ..CommitRequest::empty(CommitKind::User, RequestId(1))
    };
    let (from, to) = (peer.endpoint(Role::Client), peer.endpoint(Role::Proxy(0)));
    Envelope { from, to, epoch: Epoch(1), message: request.into() }
}

#[tokio::test]
async fn a_burst_of_messages_takes_one_write_and_keeps_its_bytes_and_order() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    let (near, _far) = connect(&mut client, &mut server).await;
    let messages = Vec::from_iter((0..150).chain([5000, 1, 2048, 2049, 2]).map(commit));
    messages.iter().for_each(|message| near.try_send_message(message).unwrap());
    let expected = Vec::from_iter(messages.iter().map(|message| wire::encode(message).to_bytes()));
    assert_eq!(server.frames(Lane::Commit, messages.len()).await, expected);
    assert_eq!((near.stats().frames_sent, near.stats().writes), (155, 1));
    assert_eq!(near.queued_bytes(Lane::Commit), 0);
}

#[tokio::test]
async fn messages_in_one_buffer_meet_each_limit_and_a_refused_one_leaves_nothing() {
    let limits = Options { frame_bytes_max: 1000, queue_frames_max: 3, ..patient() };
    let (_certificates, mut server, mut client) = pair(&patient(), limits);
    let (near, _far) = connect(&mut client, &mut server).await;
    near.limit_queues(1000);
    let (too_long, full) = (Err(SendError::TooLong), Err(SendError::Full));
    for _ in 0..2 {
        let sent = [1, 1000, 780, 2, 0, 0].map(|bytes| near.try_send_message(&commit(bytes)));
        assert_eq!(sent, [Ok(()), too_long, full, Ok(()), Ok(()), full]);
        let expected = [1, 2, 0].map(|bytes| wire::encode(&commit(bytes)).to_bytes());
        assert_eq!(server.frames(Lane::Commit, 3).await, expected);
    }
}

#[tokio::test]
async fn a_full_budget_of_clients_stops_neither_a_node_nor_its_hello() {
    let (_certificates, mut server, mut client) = pair(&patient(), patient());
    server.endpoint.limit_clients(1000, 1000);
    for over in [Transport::Tcp, Transport::Quic] {
        let limited = dial(&mut client, over, server.address()).await.unwrap();
        server.opened().await;
        // Too long for a hello.
        limited.try_send(Lane::Commit, frame(5000, 1)).unwrap();
        let held = server.next().await;
        limited.try_send(Lane::Commit, frame(64, 2)).unwrap();

        let node = dial(&mut client, over, server.address()).await.unwrap();
        let accepted = server.opened().await;
        for number in 3..100 {
            node.try_send(Lane::Commit, frame(64, number)).unwrap();
            assert_eq!(server.frames(Lane::Commit, 1).await, [frame(64, number)]);
            server.endpoint.treat_as_node(&accepted);
        }
        drop(held);
        assert_eq!(server.frames(Lane::Commit, 1).await, [frame(64, 2)]);
    }
}

#[tokio::test]
async fn links_of_nodes_and_connections_of_clients_move_apart() {
    /// The network thread that receives a frame after the server has sent one.
    async fn thread_of(
        (dialed, accepted): &(Connection, Connection),
        client: &mut Side,
        server: &mut Side,
    ) -> Option<String> {
        accepted.try_send(Lane::Control, frame(64, 0)).unwrap();
        client.frames(Lane::Control, 1).await;
        dialed.try_send(Lane::Control, frame(64, 0)).unwrap();
        let Event::Frames(mut inbound) = server.next().await else { panic!("no frame") };
        inbound.take_inspected()
    }

    for (threads, local_count, of_nodes) in [
        (NetworkThreads::start(1), LOCAL_CONNECTIONS_MAX, Some("network-nodes")),
        (NetworkThreads::overflow(), FIXED_CONNECTIONS_MAX, None),
    ] {
        let (certificates, threads) = (Certificates::new(), threads.unwrap());
        let server = &mut listening_on(ELSEWHERE, &certificates.server(), &patient(), usize::MAX);
        let client = &mut Side::client(&certificates, patient());
        server.endpoint.use_threads(&threads);
        server
            .endpoint
            .inspect_on_threads(|_, _| std::thread::current().name().unwrap().to_owned());
        for _ in 0..local_count {
            let local = connect(client, server).await;
            assert_eq!(thread_of(&local, client, server).await, None);
        }
        let link = connect(client, server).await;
        assert_eq!(thread_of(&link, client, server).await.unwrap(), "network-0");
        server.endpoint.treat_as_node(&link.1);
        // It can end before the move.
        thread_of(&link, client, server).await;
        assert_eq!(thread_of(&link, client, server).await.as_deref(), of_nodes);

        let from_its_host = connect(client, server).await;
        assert_eq!(thread_of(&from_its_host, client, server).await.as_deref(), of_nodes);
        thread_of(&from_its_host, client, server).await;
        assert_eq!(thread_of(&from_its_host, client, server).await.unwrap(), "network-0");
    }
}

#[tokio::test]
async fn a_full_endpoint_takes_a_nodes_next_connection() {
    let limits = [(Transport::Tcp, 1, 9), (Transport::Tcp, 9, 1), (Transport::Quic, 1, 9)];
    for (over, connections_max, sockets_max) in limits {
        let (certificates, options) =
            (Certificates::new(), Options { connections_max, ..patient() });
        let mut server = listening_on(ELSEWHERE, &certificates.server(), &options, sockets_max);
        let mut node = Side::client(&certificates, patient());
        dial(&mut node, over, server.address()).await.unwrap();
        let first = server.opened().await;
        dial(&mut node, over, server.address()).await.unwrap_err();
        server.endpoint.treat_as_node(&first);
        dial(&mut node, over, server.address()).await.unwrap();
    }
}
