use super::*;
use crate::event::CallId;

#[test]
fn forging_network_repeats_responses_with_third_node_as_sender() {
    let harness = Harness::new(1);
    harness.network.lie(Some(Lie::AnswersForAnother));
    for number in 0..1000 {
        harness.send(ONE, TWO, number);
        harness.respond(ONE, TWO, number);
    }
    harness.run();
    let packets = std::mem::take(&mut harness.notes(TWO).packets);
    let (honest, forged): (Vec<_>, Vec<_>) =
        packets.into_iter().partition(|(_, packet)| packet.from() == ONE);
    assert_eq!(honest.len(), 2000);
    assert!((150..250).contains(&forged.len()), "{}", forged.len());
    for (_, packet) in &forged {
        assert_eq!(*packet, response(THREE, TWO, number(packet)));
    }
    assert_eq!(harness.network.in_flight(), 0);
}

#[test]
fn repeating_network_delivers_some_requests_twice() {
    let harness = Harness::new(1);
    harness.network.lie(Some(Lie::RepeatsRequests));
    let ends: Vec<_> = (0..1000).map(|_| harness.call(ONE, "x", SECOND)).collect();
    harness.run();
    let arrived = harness.notes(ONE).requests.len();
    assert!((1150..1250).contains(&arrived), "{arrived}");
    assert!(ends.iter().all(|end| ended(end).1 == Ok(answer_of(ONE, b"x"))));
    let told = harness.events(|event| {
        if let Event::RequestArrived { call, .. } = event { Some(*call) } else { None }
    });
    assert_eq!(told.len(), arrived);
    assert!(told.contains(&CallId(1)));
    assert_eq!(harness.network.in_flight(), 0);
}

#[test]
fn client_of_repeated_request_gets_second_answer() {
    let harness = Harness::new(1);
    harness.network.lie(Some(Lie::RepeatsRequests));
    harness.notes(ONE).answering = Answering::Hold;
    let call = loop {
        harness.notes(ONE).held.clear();
        let call = harness.call(ONE, "x", SECOND);
        harness.run_for(MS * 2);
        if harness.notes(ONE).held.len() == 2 {
            break call;
        }
    };
    let held = std::mem::take(&mut harness.notes(ONE).held);
    for (number, reply) in held.into_iter().enumerate() {
        reply.send(Bytes::from(format!("answer {number}")));
        harness.run_for(MS * 2);
    }
    assert_eq!(ended(&call).1, Ok(Bytes::from("answer 1")));
}

#[test]
fn swapping_network_gives_some_clients_the_previous_answer() {
    let harness = Harness::new(1);
    harness.network.lie(Some(Lie::AnswersOfAnotherCall));
    let mut wrong = 0;
    for n in 0..1000 {
        let body = n.to_string();
        let answer = harness.called(ONE, &body).1.unwrap();
        if answer != answer_of(ONE, body.as_bytes()) {
            assert_eq!(answer, answer_of(ONE, (n - 1).to_string().as_bytes()));
            wrong += 1;
        }
    }
    assert!((150..250).contains(&wrong), "{wrong}");
}

#[test]
fn network_without_lie_is_honest_again() {
    let harness = Harness::new(1);
    for lie in [Lie::AnswersForAnother, Lie::RepeatsRequests, Lie::AnswersOfAnotherCall] {
        harness.network.lie(Some(lie));
    }
    harness.network.lie(None);
    for number in 0..100 {
        harness.respond(ONE, TWO, number);
        let body = number.to_string();
        assert_eq!(harness.called(ONE, &body).1, Ok(answer_of(ONE, body.as_bytes())));
    }
    assert!(harness.numbers(TWO).into_iter().eq(0..100));
    assert_eq!(harness.notes(ONE).requests.len(), 100);
}
