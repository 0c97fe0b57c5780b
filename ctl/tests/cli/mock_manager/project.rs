//! Tests of `shoal deploy`, `shoal ps` and `shoal logs`.

use tempfile::TempDir;

use super::backup::{assert_exit, received};
use super::*;

/// A file's name and content.
type ProjectFile = (&'static str, &'static str);

const VALID: ProjectFile = (
    "compose.yaml",
    "name: shop\nservices: {api: {image: a}, db: {image: b}}",
);
const UNDEPLOYABLE: ProjectFile = (
    "compose.yaml",
    "name: shop\nservices: {api: {image: '${NO_IMAGE:?}', env_file: absent.env}}",
);
const MALFORMED: ProjectFile = ("compose.yaml", "services: {");

async fn run_in(files: &[ProjectFile], args: &str) -> (TempDir, Output) {
    let folder = tempfile::tempdir().expect("the directory is created");
    for (name, content) in files {
        std::fs::write(folder.path().join(name), content).expect("a file is written");
    }
    // The mock ignores filters, and the stack `staging` has no services.
    let is_deployed = !args.starts_with("deploy") && !args.contains("-p staging");
    let (folder, child) = start_in(folder, args, move |method| match method {
        "DeployStack" => Ok(deployed_network()),
        "GetStack" => Ok(stack(&[revision(2, 2)])),
        "ListServices" if is_deployed => Ok(services()),
        _ => Ok(Vec::new()),
    });
    (folder, wait_for_exit(child).await)
}

#[tokio::test]
async fn deploy_takes_services_and_a_project_name() {
    for (args, expected) in [
        ("", "shop_api shop_db"),
        (" db", "shop_db"),
        (" -p blog api db", "blog_api blog_db"),
    ] {
        let (folder, output) = run_in(&[VALID], &format!("deploy --pull never --detach{args}")).await;
        assert_exit(&output, 0, "");
        let request: wire::DeployStackRequest = received(&folder, "DeployStack").unwrap();
        let names: Vec<_> = request
            .spec
            .unwrap()
            .services
            .into_iter()
            .map(|spec| spec.name)
            .collect();
        assert_eq!(names.join(" "), expected);
    }
}

#[tokio::test]
async fn ps_selects_the_project_or_else_the_cluster() {
    for (files, args, expected) in [
        (&[UNDEPLOYABLE][..], "ps", "stack=shop"),
        (
            &[UNDEPLOYABLE],
            "ps --stale --env-file absent.env api",
            "service=shop_api stack=shop",
        ),
        (
            &[("compose.yml", "services: {}")],
            "ps --project-directory Shop",
            "stack=shop",
        ),
        (
            &[MALFORMED, (".env", "COMPOSE_PROJECT_NAME=shop")],
            "ps",
            "stack=shop",
        ),
        (&[MALFORMED], "ps -p shop", "stack=shop"),
        (&[], "ps", ""),
        (&[], "ps blog_web", "service=blog_web"),
    ] {
        let (folder, output) = run_in(files, args).await;
        assert_exit(&output, 0, "DESIRED STATE");
        let mut request: wire::ListTasksRequest = received(&folder, "ListTaskPages").unwrap();
        request.filters.sort();
        assert_eq!(request.filters.join(" "), expected, "{args}");
    }
}

#[tokio::test]
async fn ps_warns_about_an_environment_file_that_may_hide_the_name() {
    for (env, args, expected) in [
        ("# name\rCOMPOSE_PROJECT_NAME=blog\r", "ps", "warning: .env:1:1: "),
        (
            "A='open\nCOMPOSE_PROJECT_NAME=blog\n",
            "ps",
            "warning: .env:1:3: ",
        ),
        ("", "ps --env-file absent.env", "absent.env"),
    ] {
        assert_exit(&run_in(&[VALID, (".env", env)], args).await.1, 0, expected);
    }
}

#[tokio::test]
async fn down_and_restart_refuse_a_name_in_doubt() {
    for (files, flags) in [
        (&[VALID][..], " --env-file absent.env"),
        (&[VALID, (".env", "A='open\nCOMPOSE_PROJECT_NAME=blog\n")], ""),
        (&[("compose.yaml", "name: ${NO_STACK:?}\nservices: {}")], ""),
        (&[("compose.yaml", "name: ${NO_STACK}\nservices: {}")], ""),
    ] {
        for command in ["down --force", "restart"] {
            let (_, output) = run_in(files, &format!("{command}{flags}")).await;
            assert_exit(&output, USAGE, "or pass it with -p");
        }
    }
}

#[tokio::test]
async fn down_asks_before_it_removes_the_services_of_another_file() {
    let other = (
        "compose.yaml",
        "name: shop\nservices: {cache: {image: '${NO_IMAGE:?}'}}",
    );
    let (_, output) = run_in(&[other], "down").await;
    assert_exit(&output, USAGE, "not in the file: shop_api");
}

#[tokio::test]
async fn logs_take_short_names_in_a_project() {
    for (files, args, expected) in [
        (&[UNDEPLOYABLE][..], "logs", "shop_api"),
        (&[UNDEPLOYABLE], "logs api.2", "shop_api.2"),
        (&[], "logs blog_web", "blog_web"),
    ] {
        let (folder, _) = run_in(files, args).await;
        let request: wire::ReadServiceLogsRequest = received(&folder, "ReadServiceLogs").unwrap();
        assert_eq!(request.refs, [expected]);
    }
}

#[tokio::test]
async fn errors_name_the_remedy() {
    for (files, args, code, expected) in [
        (&[][..], "deploy", USAGE, "specify one with -c"),
        (&[], "logs", USAGE, "or a stack with -p"),
        (&[MALFORMED], "ps", USAGE, "or pass it with -p"),
        (&[VALID], "deploy aip", USAGE, "did you mean shop_api?"),
        (&[VALID], "ps aip", FAILURE, "did you mean shop_api?"),
    ] {
        assert_exit(&run_in(files, args).await.1, code, expected);
    }
    let output = run("ps", |method| match method {
        "GetStack" => Err(Status::not_found("stack not found")),
        _ => Ok(Vec::new()),
    });
    assert_exit(&output.await, FAILURE, "  deploy the project with `shoal deploy`");

    let row = wire::StackRow {
        stack: Some(wire::Stack::decode(stack(&[]).as_slice()).expect("the stack is valid")),
        ..wire::StackRow::default()
    };
    let listing = wire::ListStacksResponse { stacks: vec![row] };
    let output = run("ps", move |method| match method {
        "GetStack" => Err(Status::not_found("stack not found")),
        "ListStacks" => Ok(listing.encode_to_vec()),
        _ => Ok(Vec::new()),
    });
    assert_exit(
        &output.await,
        FAILURE,
        "  select a stack from `shoal stack ls` with -p",
    );
}

#[tokio::test]
async fn ps_lists_ended_tasks_only_with_all() {
    for (args, state, expected) in [
        ("ps -q", TaskState::Running, 1),
        ("ps -q", TaskState::Failed, 0),
        ("ps -qa", TaskState::Failed, 1),
    ] {
        let output = run(args, move |method| match method {
            "GetStack" => Ok(stack(&[revision(2, 2)])),
            "ListServices" => Ok(services()),
            "ListTaskPages" => Ok(tasks(state)),
            _ => Ok(Vec::new()),
        })
        .await;
        assert_exit(&output, 0, "");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout).lines().count(),
            expected,
            "{args}"
        );
    }
}

#[tokio::test]
async fn short_name_selects_the_stack_of_a_deploy_or_is_refused() {
    let staging = [
        VALID,
        ("staging.env", "COMPOSE_PROJECT_NAME=staging"),
        ("debug.env", "A=1"),
    ];
    let broken = [VALID, (".env", "A='open\nCOMPOSE_PROJECT_NAME=blog\n")];
    for (files, args) in [
        (&staging[..], "exec --env-file staging.env api true"),
        (&staging, "run --env-file staging.env --service api true"),
        (&staging, "exec --env-file /dev/null api true"),
        (&broken, "service rm api"),
        (&staging, "top -p staging"),
    ] {
        assert_exit(&run_in(files, args).await.1, USAGE, "--project-name");
    }
    for (args, expected) in [
        ("run --env-file debug.env --service api true", "shop_api"),
        (
            "run --env-file staging.env --project-name staging --service api true",
            "staging_api",
        ),
        ("service inspect -p staging api", "staging_api"),
        ("service inspect -p staging staging_api", "staging_api"),
        ("service inspect -p staging shop_api", "staging_shop_api"),
    ] {
        let (folder, _) = run_in(&staging, args).await;
        let request = std::fs::read(folder.path().join("GetService")).expect(args);
        let name = format!("{}{expected}", char::from(u8::try_from(expected.len()).unwrap()));
        assert!(String::from_utf8_lossy(&request).contains(&name), "{args}");
    }
}

#[tokio::test]
async fn first_deploy_needs_the_environment_file_that_it_expects() {
    let file = (
        "compose.yaml",
        "name: shop\nservices: {db: {image: a, environment: {PASSWORD: $UNSET_PW}}}",
    );
    let deploy = "deploy --pull never --detach";
    let (folder, output) = run_in(&[file], deploy).await;
    assert_exit(
        &output,
        FAILURE,
        "UNSET_PW (for environment.PASSWORD of service db)",
    );
    assert!(!folder.path().join("DeployStack").exists());
    assert_exit(&run_in(&[file, (".env", "A=1")], deploy).await.1, 0, "UNSET_PW");
    assert_exit(
        &run_in(&[file], &format!("{deploy} --allow-unset")).await.1,
        0,
        "UNSET_PW",
    );
}

#[tokio::test]
async fn deploy_names_the_mark_that_frees_a_new_service() {
    let file = (
        "compose.yaml",
        "name: shop\nservices: {db: {image: a, volumes: ['/srv/db:/db']}}",
    );
    for flag in ["--detach", "--dry-run"] {
        let (_, output) = run_in(&[file], &format!("deploy --pull never {flag}")).await;
        let text = assert_exit(&output, 0, "x-shoal.data: {/db: per-node}");
        assert!(!text.contains("warning"), "{text}");
    }
}
