use super::*;

const COUNT: u64 = 10_000;

/// Asserts that the share `count` / [`COUNT`] matches `probability`, to within 4 standard
/// deviations.
#[track_caller]
fn assert_share(count: usize, probability: f64) {
    let total = COUNT as f64;
    let expected = total * probability;
    let difference = (count as f64 - expected).abs();
    let deviation = (expected * (1.0 - probability)).sqrt();
    assert!(difference <= 4.0 * deviation, "{count} of {COUNT} instead of {expected}");
}

/// Sends one packet a second and returns how long each took, in order of arrival.
fn times(harness: &Harness, send: impl Fn(u64)) -> Vec<Duration> {
    for number in 0..COUNT {
        send(number);
        harness.run_for(SECOND);
    }
    harness.run();
    let sent_at = |packet| SECOND * u32::try_from(number(packet)).unwrap();
    harness.notes(TWO).packets.iter().map(|(at, packet)| *at - sent_at(packet)).collect()
}

fn shorter(times: &[Duration], than: Duration) -> usize {
    times.iter().filter(|time| **time < than).count()
}

fn passing(passage: Passage) -> Conditions {
    Conditions { requests: passage, ..Conditions::reliable() }
}

#[test]
fn reliable_network_delivers_all_in_order_with_small_delay() {
    let harness = Harness::new(1);
    for number in 0..COUNT {
        harness.send(ONE, TWO, number);
        harness.run_for(Duration::from_micros(10));
    }
    harness.run();
    assert!(harness.numbers(TWO).into_iter().eq(0..COUNT));
    let harness = Harness::new(2);
    let times = times(&harness, |number| harness.send(ONE, TWO, number));
    assert!(times.iter().all(|time| (MS / 10..MS).contains(time)));
    assert_share(shorter(&times, MS * 55 / 100), 0.5);
}

#[test]
fn unreliable_network_loses_a_tenth_and_delays_requests() {
    let harness = Harness::with(1, Conditions::unreliable());
    let requests = times(&harness, |number| harness.send(ONE, TWO, number));
    assert_share(requests.len(), 0.9);
    assert!(requests.iter().all(|time| *time < MS * 27));
    assert_share(shorter(&requests, MS * 9), 0.3);
    assert_eq!(harness.network.counters(ONE).lost, COUNT - requests.len() as u64);

    let harness = Harness::with(2, Conditions::unreliable());
    let responses = times(&harness, |number| harness.respond(ONE, TWO, number));
    assert_share(responses.len(), 0.9);
    assert!(responses.iter().all(|time| *time < MS));
}

#[test]
fn requests_overtake_each_other_only_without_in_order() {
    for in_order in [false, true] {
        let harness = Harness::with(1, Conditions { in_order, ..Conditions::unreliable() });
        (0..100).for_each(|number| harness.send(ONE, TWO, number));
        harness.run();
        assert_eq!(harness.numbers(TWO).is_sorted(), in_order);
        assert_eq!(harness.network.counters(TWO).reordered > 50, !in_order);
    }
}

#[test]
fn long_reordering_holds_back_two_thirds_of_responses() {
    let harness = Harness::with(1, Conditions::reliable().with_long_reordering());
    let responses = times(&harness, |number| harness.respond(ONE, TWO, number));
    assert_eq!(responses.len() as u64, COUNT);
    assert_share(shorter(&responses, MS), 1.0 / 3.0);
    assert_eq!(shorter(&responses, MS * 200), shorter(&responses, MS));
    assert_eq!(shorter(&responses, MS * 2201), responses.len());
    // The time for which a response is held back is 200 ms plus a random part. The random part is
    // uniform between 0 and a limit, which is itself uniform between 0 and 2 s. So the random part
    // is below 500 ms with probability 1/4 (1 + ln 4), which is 0.5966.
    assert_share(shorter(&responses, MS * 700), 1.0 / 3.0 + 2.0 / 3.0 * 0.5966);
    assert!(harness.network.counters(TWO).reordered > 0);
}

#[test]
fn held_back_packets_are_overtaken_by_ordered_ones() {
    let hold_time = Delay::Uniform(MS * 100..MS * 200);
    let passage = Passage { hold: 0.2, hold_time, ..Conditions::reliable().requests };
    let harness = Harness::with(1, passing(passage));
    (0..COUNT).for_each(|number| harness.send(ONE, TWO, number));
    harness.run();
    let numbers = harness.numbers(TWO);
    let in_time = harness.notes(TWO).packets.iter().filter(|(at, _)| *at < MS).count();
    assert_share(in_time, 0.8);
    assert!(numbers[..in_time].is_sorted() && !numbers.is_sorted());
}

#[test]
fn long_tail_delay_has_expected_distribution() {
    let latency = Delay::LongTail { usual: MS, longest: MS * 100 };
    let harness = Harness::with(1, passing(Passage::through(latency)));
    let times = times(&harness, |number| harness.send(ONE, TWO, number));
    let longest = times.iter().max().unwrap();
    assert!(*longest > MS * 20 && *longest <= MS * 100, "{longest:?}");
    assert!(times.iter().all(|time| *time >= MS / 2));
    assert_share(shorter(&times, MS), 15.0 / 16.0 / 2.0);
    // One delay in 32 is doubled, so it is between 1 and 3 ms. A quarter of these delays are
    // shorter than 1.5 ms.
    assert_share(shorter(&times, MS * 3 / 2), 15.0 / 16.0 + 1.0 / 32.0 / 4.0);
    // One delay in 64 is multiplied by 8 or more, and always takes 4 ms or more. Another one in 64
    // is multiplied by 4, so it is between 2 and 6 ms. Half of these delays take 4 ms or more.
    assert_share(shorter(&times, MS * 4), 1.0 - 1.0 / 64.0 - 1.0 / 128.0);
}

#[test]
fn packets_are_duplicated_with_the_configured_probability() {
    let harness = Harness::with(1, Conditions { duplicate: 0.25, ..Conditions::reliable() });
    let times = times(&harness, |number| harness.send(ONE, TWO, number));
    let doubled = harness.network.counters(ONE).duplicated;
    assert_share(usize::try_from(doubled).unwrap(), 0.25);
    assert_eq!(times.len() as u64, COUNT + doubled);
}

#[test]
fn requests_of_clients_are_never_duplicated() {
    let harness = Harness::with(1, Conditions { duplicate: 1.0, ..Conditions::reliable() });
    assert!(harness.called(TWO, "x").1.is_ok());
    assert_eq!(harness.notes(TWO).requests.len(), 1);
    assert_eq!(harness.network.in_flight(), 0);
}

#[test]
fn limited_bandwidth_sends_packets_one_after_the_other() {
    let conditions = Conditions {
        bandwidth_bytes_per_second: Some(100_000),
        ..passing(Passage::through(Delay::Uniform(MS..MS)))
    };
    let harness = Harness::with(1, conditions);
    (0..10).for_each(|number| harness.send(ONE, TWO, number));
    harness.send(ONE, THREE, 0);
    let bytes = u32::try_from(harness.network.counters(ONE).bytes_out / 11).unwrap();
    let each = MS * bytes / 100;
    harness.run();
    let arrived: Vec<Duration> = harness.notes(TWO).packets.iter().map(|(at, _)| *at).collect();
    let expected: Vec<Duration> = (1..=10).map(|nth| MS + each * nth).collect();
    assert_eq!(arrived, expected);
    assert_eq!(harness.notes(THREE).packets[0].0, MS + each, "each link has its own bandwidth");
}

#[test]
fn duplicates_and_holds_do_not_change_which_packets_are_lost() {
    let arrived = |duplicate, hold| {
        let mut conditions = Conditions { duplicate, ..Conditions::unreliable() };
        conditions.requests.hold = hold;
        let harness = Harness::with(1, conditions);
        (0..1000).for_each(|number| harness.send(ONE, TWO, number));
        harness.run();
        let mut numbers = harness.numbers(TWO);
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    };
    assert_eq!(arrived(0.0, 0.0), arrived(0.5, 0.3));
}

#[test]
fn link_conditions_override_general_ones() {
    let harness = Harness::new(1);
    let lossy = passing(Passage { loss: 1.0, ..Passage::through(Delay::none()) });
    harness.network.set_link_conditions(A, B, Some(lossy));
    harness.send(ONE, TWO, 1);
    harness.send(TWO, ONE, 2);
    harness.run();
    assert_eq!((harness.numbers(ONE), harness.numbers(TWO)), (vec![2], vec![]));
    assert_eq!(harness.losses(), ["by chance"]);
    harness.network.set_link_conditions(A, B, None);
    harness.send(ONE, TWO, 3);
    harness.run();
    assert_eq!(harness.numbers(TWO), [3]);
}

#[test]
fn changed_bandwidth_ends_the_backlog() {
    let slow = || Conditions { bandwidth_bytes_per_second: Some(10), ..Conditions::unreliable() };
    let heals: [fn(&Harness); 2] = [
        |harness| harness.network.set_conditions(Conditions::reliable()),
        |harness| harness.network.set_link_conditions(A, B, Some(Conditions::reliable())),
    ];
    for heal in heals {
        let harness = Harness::with(1, slow());
        (0..20).for_each(|number| harness.send(ONE, TWO, number));
        heal(&harness);
        harness.send(ONE, TWO, 99);
        harness.run_for(MS * 2);
        assert_eq!(harness.numbers(TWO), [99]);
    }
}
