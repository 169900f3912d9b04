//! Tests of the congestion window against a model of a bottleneck.

use super::*;

const LATENCY: Duration = Duration::from_millis(2);

fn conditions(has_clients: bool, wall_ms: u64) -> Conditions {
    Conditions { has_clients, share: MINIMUM_SHARE, wall_ms }
}

/// Runs transfers that take `latency` until the window exceeds `capacity`. Returns the last pause.
fn run(window: &mut CongestionWindow, latency: Duration, capacity: f64) -> Duration {
    let mut pause = Duration::ZERO;
    for _ in 0..2_000 {
        pause = window.record(MIB, latency.mul_f64((window.size / capacity).max(1.0)), window.slots());
    }
    pause
}

#[test]
fn the_window_follows_the_capacity_that_clients_leave() {
    let mut window = CongestionWindow::new(conditions(true, 0));
    for capacity in [16.0, 1.0, 4.0] {
        run(&mut window, LATENCY, capacity);
        assert!((capacity..1.5 * capacity).contains(&window.size), "{} for {capacity}", window.size);
    }
}

#[test]
fn an_overload_leaves_the_minimum_share() {
    let mut window = CongestionWindow::new(conditions(true, 0));
    run(&mut window, LATENCY, 16.0);
    let pause = run(&mut window, 10 * LATENCY, 16.0);
    assert_eq!(window.slots(), 1);
    assert_eq!(pause.div_duration_f64(10 * LATENCY).round() as u32, 7);
}

#[test]
fn without_clients_only_long_queues_limit_the_window() {
    for (latency, slots) in [(LATENCY, 32), (10 * LATENCY, 20)] {
        let mut window = CongestionWindow::new(conditions(false, 0));
        assert_eq!(run(&mut window, latency, 4.0), Duration::ZERO);
        assert_eq!(window.slots(), slots);
        window.update(conditions(true, 0));
        assert_eq!(window.slots(), 1, "it yields as soon as clients come");
    }
}

#[test]
fn an_outdated_baseline_is_replaced_in_the_next_period() {
    let mut window = CongestionWindow::new(conditions(true, 0));
    run(&mut window, LATENCY, 4.0);
    window.update(conditions(true, BASELINE_PERIOD_MS));
    run(&mut window, 10 * LATENCY, 4.0);
    assert_eq!(window.slots(), 1, "the other shards may still be measuring");
    window.update(conditions(true, BASELINE_PERIOD_MS + BASELINE_TIME_MS));
    run(&mut window, 10 * LATENCY, 4.0);
    assert_eq!(window.slots(), 4);
}

#[test]
fn an_unused_window_does_not_grow() {
    let mut window = CongestionWindow::new(conditions(false, 0));
    for _ in 0..1_000 {
        window.record(MIB, LATENCY, 1);
    }
    assert_eq!(window.slots(), 4);
}

#[test]
fn the_window_is_proportional_to_the_weight_from_the_first_transfer() {
    for weight in [1.0, 3.0] {
        let share = weight * MINIMUM_SHARE;
        let mut window = CongestionWindow::new(conditions(true, 0));
        window.update(Conditions { share, ..conditions(true, 0) });
        for _ in 0..BASELINE_TRANSFERS {
            window.record(MIB, LATENCY, 1);
        }
        assert_eq!((window.size / share).round() as u32, 2);
        run(&mut window, LATENCY.mul_f64(1.1 * SLOWDOWN_WITH_CLIENTS), WINDOW_MAX);
        assert_eq!((window.size / share).round() as u32, 10);
    }
}
