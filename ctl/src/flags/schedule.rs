//! Flags for a job's schedule and for the backups of a service's volumes.

use anyhow::{Context as _, Error, ensure};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::backup::{DEFAULT_KEEP, DEFAULT_TIMEOUT_MS, VolumeBackup};
use shoal_proto::spec::schedule::{JobSchedule, Overlap, Schedule};
use shoal_text::values::schedule::{
    choose_method, parse_cron, parse_keep, parse_overlap, parse_time_limit_ms, parse_time_zone,
};
use shoal_text::values::shell_command;

use super::FlagAction::Set;
use super::csv::CsvFields;
use super::{Flag, remove_by, set};

pub(super) static FLAGS: &[Flag] = &[
    Flag::new(
        "schedule",
        ("CRON", "30 2 * * *"),
        "Run the job at these times, and not when it is deployed: five cron fields, or a name such as @daily; none removes it",
        Set(set_cron),
    ),
    Flag::new(
        "schedule-time-zone",
        ("ZONE", "Europe/Berlin"),
        "Time zone of the schedule, such as Europe/Berlin (default UTC)",
        Set(|spec, text| set(&mut job_schedule(spec)?.schedule.time_zone, parse_time_zone(text))),
    ),
    Flag::new(
        "schedule-overlap",
        ("ACTION", "replace"),
        "Action if the previous run has not ended: skip or replace (default skip)",
        Set(|spec, text| set(&mut job_schedule(spec)?.overlap, parse_overlap(text))),
    ),
    Flag::new(
        "schedule-timeout",
        ("DURATION", "30m"),
        "Time after which a run is stopped and has failed; none removes it",
        Set(set_timeout),
    ),
    Flag::new(
        "schedule-deadline",
        ("DURATION", "10m"),
        "Longest delay with which a missed run still starts (default 1h)",
        Set(|spec, text| set(&mut job_schedule(spec)?.deadline_ms, parse_time_limit_ms(text))),
    ),
    Flag::update(
        "backup-rm",
        ("VOLUME", "data"),
        "Stop backing up a volume; its backups stay in the bucket",
        Set(backup_rm),
    ),
    Flag::create(
        "backup",
        ("BACKUP", "volume=data,to=offsite,schedule=@daily,stop=true"),
        "Back up a mounted volume: volume=NAME,to=TARGET with one of stop=true, live=true and command=SCRIPT, and the \
         optional fields schedule=CRON, time-zone=ZONE, keep=N and timeout=DURATION. Double quotes protect commas, and are removed",
        Set(backup_add),
    )
    .on_update("backup-add"),
];

fn set_cron(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    if text == "none" {
        spec.settings.schedule = None;
        return Ok(());
    }
    ensure!(
        spec.settings.mode.is_job(),
        "only a job can have a schedule: create it with --mode replicated-job or global-job"
    );
    let job = spec.settings.schedule.get_or_insert_with(|| {
        Box::new(JobSchedule {
            schedule: Schedule {
                cron: String::new(),
                time_zone: None,
            },
            overlap: Overlap::default(),
            timeout_ms: None,
            deadline_ms: JobSchedule::DEFAULT_DEADLINE_MS,
        })
    });
    set(&mut job.schedule.cron, parse_cron(text))
}

fn job_schedule(spec: &mut ServiceSpec) -> anyhow::Result<&mut JobSchedule> {
    spec.settings.schedule.as_deref_mut().context("needs --schedule")
}

fn set_timeout(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let timeout_ms = (text != "none").then(|| parse_time_limit_ms(text));
    set(&mut job_schedule(spec)?.timeout_ms, timeout_ms.transpose())
}

fn backup_rm(spec: &mut ServiceSpec, volume: &str) -> anyhow::Result<()> {
    remove_by(&mut spec.settings.backups, "backup of volume", volume, |backup| {
        &backup.volume
    })
}

fn backup_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let backup = parse_backup(text)?;
    let backups = &mut spec.settings.backups;
    backups.retain(|other| other.volume != backup.volume);
    backups.push(backup);
    backups.sort_by(|a, b| a.volume.cmp(&b.volume));
    Ok(())
}

fn parse_backup(text: &str) -> anyhow::Result<VolumeBackup> {
    let mut fields = CsvFields::parse(text)?;
    let volume = fields.require(&["volume"], "a volume that the service mounts")?;
    let target = fields.require(&["to"], "a name from `shoal backup target ls`")?;
    let (stop, live) = (fields.take_flag(&["stop"])?, fields.take_flag(&["live"])?);
    let (script, cron) = (fields.take(&["command"])?, fields.take(&["schedule"])?);
    let time_zone = parse_optional(fields.take(&["time-zone", "time_zone"])?, parse_time_zone)?;
    let keep = parse_optional(fields.take(&["keep"])?, parse_keep)?;
    let timeout_ms = parse_optional(fields.take(&["timeout"])?, parse_time_limit_ms)?;
    fields.finish(
        "volume, to, stop, live, command, schedule, time-zone, keep and timeout; put a value with a comma in double quotes",
    )?;
    ensure!(
        cron.is_some() || time_zone.is_none(),
        "time-zone= needs schedule="
    );
    ensure!(
        script.as_deref() != Some(""),
        "command= is empty: give it a script, or remove the field"
    );
    Ok(VolumeBackup {
        volume,
        target,
        schedule: parse_optional(cron, parse_cron)?.map(|cron| Schedule { cron, time_zone }),
        keep: keep.unwrap_or(DEFAULT_KEEP),
        method: choose_method(stop, live, script.as_deref().map(shell_command)).map_err(Error::msg)?,
        timeout_ms: timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS),
    })
}

fn parse_optional<T, E>(value: Option<String>, parse: fn(&str) -> Result<T, E>) -> Result<Option<T>, E> {
    value.as_deref().map(parse).transpose()
}
