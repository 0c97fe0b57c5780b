//! The commands that `daily` times.
//!
//! A command may use the shell variables `$size`, `$container` (one of `shop_web`), `$run` (from 1) and `$start`, which
//! differs in every run.

use self::DockerForm::{Absent, Other, Same};

/// The name of the command whose CPU time is measured too.
pub(super) const WHOLE_LOG: &str = "logs, whole";
/// Creates a service outside the stack, so that scaling it leaves the stack unchanged.
pub(super) const CREATE_SPARE: &str =
    "service create --detach --no-resolve-image --replicas 0 --name spare shoal/idle:1";

/// A row of the table.
pub(super) struct DailyCommand {
    pub(super) name: &'static str,
    /// The shell command, with `CLI` for the program.
    template: &'static str,
    docker: DockerForm,
}

/// The command for the same job on Swarm.
enum DockerForm {
    Same,
    Other(&'static str),
    Absent,
}

const fn row(name: &'static str, template: &'static str, docker: DockerForm) -> DailyCommand {
    DailyCommand {
        name,
        template,
        docker,
    }
}

pub(super) const ALL: &[DailyCommand] = &[
    row("node ls", "CLI node ls", Same),
    row("service ls", "CLI service ls", Same),
    row("service ps", "CLI service ps shop_web", Same),
    row("service inspect", "CLI service inspect shop_web", Same),
    row("stack ls", "CLI stack ls", Same),
    row("stack ps", "CLI stack ps shop", Same),
    row("stack services", "CLI stack services shop", Same),
    row("stack history", "CLI stack history shop", Absent),
    row("cluster status", "CLI cluster status", Absent),
    row("why", "CLI why shop_web", Absent),
    row("top", "CLI top --no-stream", Other("docker stats --no-stream")),
    row("events", "CLI events --since 1h --until 0s", Same),
    row("audit", "CLI audit --tail 100", Absent),
    row("logs --tail", "CLI service logs --tail 100 log$size", Same),
    row(WHOLE_LOG, "CLI service logs log$size", Same),
    row(
        "exec",
        "CLI exec shop_web true",
        Other("docker exec $container true"),
    ),
    row("exec by short name", "cd shop && CLI exec web true", Absent),
    row(
        "cp",
        "CLI cp shop_web:/bin/busybox copy",
        Other("docker cp $container:/bin/busybox copy"),
    ),
    row("secret create", "echo text | CLI secret create s$start -", Same),
    row("secret ls", "CLI secret ls", Same),
    row(
        "stack diff",
        "CLI stack diff --resolve-image never -c shop/compose.yaml shop",
        Absent,
    ),
    row(
        "unchanged deploy",
        "CLI stack deploy --detach --resolve-image never -c shop/compose.yaml shop",
        Same,
    ),
    // Swarm would wait five seconds for each service.
    row(
        "unchanged deploy, waiting",
        "CLI stack deploy --resolve-image never -c shop/compose.yaml shop",
        Absent,
    ),
    // This comes last, because its containers start and stop in the background.
    row("scale", "CLI service scale --detach spare=$((run % 2))", Same),
];

impl DailyCommand {
    /// Returns the shell command for `shoal` or `docker`, if that program has one.
    pub(super) fn line(&self, program: &str) -> Option<String> {
        match (program, &self.docker) {
            ("docker", Absent) => None,
            ("docker", Other(line)) => Some((*line).to_owned()),
            _ => Some(self.template.replace("CLI", program)),
        }
    }

    pub(super) fn reads_log(&self) -> bool {
        self.template.contains("log$size")
    }
}
