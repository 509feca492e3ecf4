//! Lets promtool evaluate the queries of the Grafana dashboard, on series with a sample a minute.

use std::process::Command;
use std::{env, fs};

use serde_json::{Value, json};

const LOST: &str = "Lost in the last hour";
const FAILED: &str = "Failed in the last hour";

const LOSSES: &str = "losses_total{";
const OUTAGES: &str =
    r#"acquire_duration_seconds_count{tenure_lock_outcome="failed",error_type="unavailable","#;
const CLOSED: &str =
    r#"acquire_duration_seconds_count{tenure_lock_outcome="failed",error_type="closed","#;

/// The values of `up`, if every scrape succeeds.
const UP: &str = "1x120";

#[test]
#[ignore = "needs promtool: `cargo xtask verify recipes`"]
fn promtool_finds_true_values_in_the_panels() {
    let mut scenes = vec![
        // A new series, a growing one, and an old one.
        scene(LOST, LOSSES, "_x100 1x20", UP, 1),
        scene(LOST, LOSSES, "5x99 7x20", UP, 2),
        scene(LOST, LOSSES, "5x120", UP, 0),
        scene(FAILED, OUTAGES, "_x100 50x20", UP, 50),
        // The process exits or restarts.
        scene(LOST, LOSSES, "_x100 1 stale", "1x100 0x19", 1),
        scene(LOST, LOSSES, "1x79 stale _x19 1x20", UP, 1),
        scene(LOST, LOSSES, "_x70 3x9 stale _x19 2x20", UP, 5),
        // Scrapes fail.
        scene(LOST, LOSSES, "40x79 _x20 40x20", "1x79 _x20 1x20", 0),
        scene(LOST, LOSSES, "40x59 stale 40x59", "1x59 0 1x59", 0),
        // A deploy.
        scene(FAILED, CLOSED, "_x100 12 stale", UP, 0),
    ];
    for (panel, series) in [("Held now", "active{"), ("Waiting now", "pending{")] {
        scenes.push(scene(panel, series, "1x120", UP, 1));
        // Every replica has died.
        scenes.push(scene(panel, series, "1x79 stale", "1x79 0x40", 0));
    }
    for (panel, series) in [
        ("Losses by cause", LOSSES),
        ("Late renewals by store", "late_renewals_total{"),
        ("Failures by type", OUTAGES),
    ] {
        // A new series, a restart, and a failed scrape.
        scenes.push(scene(panel, series, "_x100 1x20", UP, 1));
        scenes.push(scene(panel, series, "1x99 stale _ 1x18", UP, 1));
        scenes.push(scene(panel, series, "40x99 stale 40x19", "1x99 0 1x19", 0));
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!({ "tests": scenes }).to_string()).unwrap();
    let mut promtool = Command::new(env::var_os("PROMTOOL").unwrap_or("promtool".into()));
    let status = promtool.args(["test", "rules"]).arg(file.path()).status();
    assert!(status.unwrap().success());
}

/// Returns a test that the panel shows `truth` at minute 120. `series` lacks its last labels.
fn scene(title: &str, series: &str, values: &str, up: &str, truth: u32) -> Value {
    let dashboard = include_str!("../../../docs/grafana-dashboard.json");
    let dashboard: Value = serde_json::from_str(dashboard).unwrap();
    let mut panels = dashboard["panels"].as_array().unwrap().iter();
    let panel = panels.find(|panel| panel["title"] == title).expect(title);
    let query = panel["targets"][0]["expr"].as_str().unwrap();
    let query = query.replace("$lock", ".*").replace("$__interval", "1m");

    // Grafana shows the last value that a stat had in the time range. Bars are added up here.
    let shown = match panel["type"].as_str() {
        Some("stat") => format!("last_over_time(({query})[1h:1m])"),
        _ => format!("sum_over_time(({query})[30m:1m])"),
    };
    let target = r#"job="shop",instance="a""#;
    json!({
        "name": format!("{title}: {values}"),
        "interval": "1m",
        "input_series": [
            { "series": format!("tenure_lock_{series}{target}}}"), "values": values },
            { "series": format!("up{{{target}}}"), "values": up },
        ],
        "promql_expr_test": [{
            "expr": format!("round(sum({shown})) or vector(0)"),
            "eval_time": "120m",
            "exp_samples": [{ "labels": "{}", "value": truth }],
        }],
    })
}
