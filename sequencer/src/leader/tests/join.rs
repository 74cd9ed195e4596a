//! Tests the joining of nodes that are not in the cluster configuration.

use common::joined::{DiskId, NodeCard};
use common::membership::MemberChange;
use common::message::{ChangeMember, Join, Joined, Members};

use super::*;

const ASKER: NodeId = NodeId(99);
/// The number that the first one to join gets: the next one.
const NEW: NodeId = NodeId(8);

fn card(disk: u64, address: &str) -> NodeCard {
    let (label, tls_name) = ("rack z".to_owned(), "new".to_owned());
    NodeCard { disk: DiskId(disk), address: address.to_owned(), label, tls_name }
}

impl World {
    /// Sends `Join` and returns the response.
    fn join(&mut self, card: NodeCard) -> Result<NodeId, Code> {
        let asked = Join { request: RequestId(1), card };
        let from = Peer { node: ASKER, incarnation: Incarnation(1) }.endpoint(Role::Client);
        let event = Event::Message { from, epoch: Epoch(0), message: asked.into() };
        let out = self.step(Some(event));
        let heard = out.iter().find_map(|output| match output {
            Output::Send { to, message: Message::Refused(no), .. } if to.node == ASKER => {
                Some(Err(no.refusal.code()))
            }
            Output::Send { to, message: Message::Joined(Joined { node, .. }), .. }
                if to.node == ASKER =>
            {
                Some(Ok(*node))
            }
            _ => None,
        });
        for output in out {
            if let Some(event) = self.answer(output) {
                self.run(Some(event));
            }
        }
        heard.expect("who asks is answered")
    }

    fn joined(&self) -> Vec<(NodeId, String)> {
        let state = RegisterState::decode(&self.register.1).unwrap();
        let nodes = state.membership.joined.nodes().iter();
        nodes.map(|joined| (joined.node, joined.card.address.clone())).collect()
    }
}

fn serving() -> World {
    let mut world = World::new(&[]);
    world.run(None);
    world
}

#[test]
fn a_number_is_told_once_the_register_holds_it_and_is_the_same_ever_after() {
    let mut world = serving();
    assert_eq!(world.join(card(5, "a:1")), Err(Code::Recovering), "not before it is written");
    assert_eq!(world.joined(), [(NEW, "a:1".to_owned())]);
    world.run_until_serving();
    assert_eq!(world.leader.status().cause, "node_joined");
    assert_eq!(world.join(card(5, "a:1")), Ok(NEW));
    let epoch = world.leader.epoch;
    assert_eq!(world.join(card(5, "a:1")), Ok(NEW));
    assert_eq!(world.leader.epoch, epoch, "asking again costs no epoch");

    // It has moved: the same number at another address.
    assert_eq!(world.join(card(5, "b:2")), Err(Code::Recovering));
    serve_alone(&mut world);
    assert_eq!(world.join(card(5, "b:2")), Ok(NEW));
    assert_eq!(world.joined(), [(NEW, "b:2".to_owned())]);

    assert_eq!(world.join(card(6, "c:3")), Err(Code::Recovering));
    serve_alone(&mut world);
    assert_eq!(world.join(card(6, "c:3")), Ok(NodeId(9)));
}

#[test]
fn a_first_request_is_told_that_the_node_is_about_to_join() {
    let mut world = serving();
    let asked = Join { request: RequestId(1), card: card(5, "a:1") };
    let from = Peer { node: ASKER, incarnation: Incarnation(1) }.endpoint(Role::Client);
    let out = world.step(Some(Event::Message { from, epoch: Epoch(0), message: asked.into() }));
    let detail = out.iter().find_map(|output| match output {
        Output::Send { message: Message::Refused(no), .. } => Some(no.refusal.detail.as_str()),
        _ => None,
    });
    assert_eq!(detail, Some("a:1 is about to join"));
}

#[test]
fn a_claim_whose_answer_is_lost_gives_one_number() {
    for fate in [Fate::Lose, Fate::Unsure, Fate::UnsureAndLost] {
        let mut world = serving();
        world.fates = vec![("cas", fate)];
        assert_eq!(world.join(card(5, "a:1")), Err(Code::Recovering));
        world.run_until_serving();
        assert_eq!(world.join(card(5, "a:1")), Ok(NEW), "{fate:?}");
        assert_eq!(world.joined().len(), 1, "{fate:?}");
    }
}

#[test]
fn who_can_not_join_is_told_why() {
    let mut world = serving();
    assert_eq!(world.join(card(5, "nowhere")), Err(Code::Malformed));
    assert_eq!(world.join(card(5, "a:1")), Err(Code::Recovering));
    world.run_until_serving();
    let change = ChangeMember { request: RequestId(2), node: NEW, change: MemberChange::Remove };
    let from = Peer { node: ASKER, incarnation: Incarnation(1) }.endpoint(Role::Client);
    world.run(Some(Event::Message { from, epoch: Epoch(0), message: change.into() }));
    world.run_until_serving();
    assert_eq!(world.join(card(5, "a:1")), Err(Code::NodeRemoved), "its number is not given again");

    let mut follower = with_rival();
    rival_claims(&mut follower, 5);
    follower.run(None);
    assert_eq!(follower.join(card(5, "a:1")), Err(Code::NotHere));
}

#[test]
fn nodes_hear_who_has_joined_until_they_know_and_the_leader_waits_for_nobody_new() {
    let mut world = serving();
    let before = world.now;
    assert_eq!(world.join(card(5, "a:1")), Err(Code::Recovering));
    assert_eq!(world.leader.status().phase, "serving");
    let took = world.now.since(before);
    assert!(took < Duration::from_millis(Knobs::small().finding_ms), "{took:?}");

    let told = |world: &mut World, joined_changes| {
        let Message::ClusterView(view) = sign_of_life(world) else { panic!("a view") };
        let view = ClusterView { epoch: world.leader.epoch, joined_changes, ..*view };
        let from = world.peer().endpoint(Role::Node);
        let event = Event::Message { from, epoch: world.leader.epoch, message: view.into() };
        let out = world.step(Some(event));
        out.into_iter().find_map(|output| match output {
            Output::Send { message: Message::Members(Members { joined }), .. } => Some(joined),
            _ => None,
        })
    };
    let joined = told(&mut world, 0).expect("it does not know");
    assert_eq!(joined.nodes()[0].node, NEW);
    assert_eq!(told(&mut world, joined.changes), None, "it knows");
    // The new node responds, and gets the plan so that it can direct clients.
    world.elsewhere.clear();
    let view = sign_of_life(&mut world);
    let from = Peer { node: NEW, incarnation: Incarnation(1) }.endpoint(Role::Node);
    let epoch = world.leader.epoch;
    world.run(Some(Event::Message { from, epoch, message: view }));
    assert!(world.elsewhere.contains(&(NEW, "Serve")), "{:?}", world.elsewhere);
}

#[test]
fn a_node_that_has_moved_is_heard_also_while_it_is_waited_for() {
    let mut world = serving();
    assert_eq!(world.join(card(5, "a:1")), Err(Code::Recovering));
    world.run_until_serving();
    // The next leader finds nobody for a while: its own node does not answer.
    world.leader = Leader::new(Topology::single(NODE));
    world.fates = vec![("FindCluster", Fate::Lose); 8];
    world.run(None);
    assert_eq!(world.leader.status().phase, "finding_nodes");
    assert_eq!(world.join(card(6, "c:3")), Err(Code::Recovering));
    assert_eq!(world.joined().len(), 1, "a new one can wait");
    world.now = world.now.plus(Duration::from_millis(Knobs::small().finding_ms + 1));
    assert_eq!(world.join(card(5, "b:2")), Err(Code::Recovering));
    assert_eq!(world.joined(), [(NEW, "b:2".to_owned())], "where it is now is in the register");
}
