//! `shoal ui` in Chromium. Each scenario runs the function of the same name in `tests/browser/scenarios/`.

use std::path::Path;

use shoal_bed::{Result, run_checked};
use shoal_tests::browser::{SCRIPTS, install, run_scenario, shop_cluster};
use shoal_tests::cluster::Cluster;

macro_rules! browser_scenarios {
    ($group:ident, $setup:ident, [$($scenario:ident),+ $(,)?]) => {
        shoal_tests::scenarios!($group, $setup, [$($scenario),+]);
        $(
            fn $scenario(cluster: &Cluster) -> Result<()> {
                run_scenario(cluster, Path::new(env!("CARGO_BIN_EXE_bed")), stringify!($scenario))
            }
        )+
    };
}

browser_scenarios!(
    daily_use,
    two_nodes,
    [
        requests_need_a_session_and_the_own_origin,
        command_opens_the_browser_and_cleans_up_at_ctrl_c,
        plots_fill_over_one_stream_without_list_calls,
        roles_limit_the_actions,
        roles_limit_the_settings_and_the_output_of_a_task,
        stack_shows_a_diff_and_rolls_back,
        actions_show_their_command_and_are_audited,
        keyboard_reaches_and_runs_an_action,
        canary_is_promoted_and_another_aborted,
        logs_and_labels_stay_text_and_logs_are_searchable,
        pages_are_accessible_in_both_themes_and_fit_a_phone,
    ]
);

browser_scenarios!(
    faults,
    three_managers,
    [
        log_flood_leaves_the_tab_working,
        stopped_dashboard_shows_the_age_of_its_data,
        lost_quorum_shows_the_age_of_the_data,
        dead_node_appears_with_its_fix,
    ]
);

#[test]
fn scripts_work_against_a_mock_server() -> Result<()> {
    let modules = format!("NODE_PATH={}", install()?);
    run_checked("env", &[&modules, "node", &format!("{SCRIPTS}/scripts.js")]).map(drop)
}

fn two_nodes() -> Result<Cluster> {
    shop_cluster(2, 1)
}

fn three_managers() -> Result<Cluster> {
    shop_cluster(3, 3)
}
