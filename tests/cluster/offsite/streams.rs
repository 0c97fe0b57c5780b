//! The streams from the Engine deliver everything or fail.

use shoal_bed::Result;

use super::fixture::Offsite;
use crate::exit_code::{ROLLOUT_FAILED, SUCCESS, assert_exit};

pub(super) fn slow_readers_receive_all_output(site: &Offsite) -> Result<()> {
    site.create_service("slow", 1, "live=true")?;
    // The command exits while its output is blocked, and leaves the number of bytes written in a file.
    let counts = site.sh(
        r#"blocked='dd if=/dev/zero bs=4096 & sleep 3; kill -STOP $!
          until grep -q stopped /proc/$!/status; do sleep 0.1; done; grep wchar /proc/$!/io >/data/$0; kill -9 $!'
        count() {
          until wrote=$(shoal exec slow grep wchar /data/$1 2>/dev/null); do sleep 1; done
          sleep 3; echo $(($(wc -c) - ${wrote#* }))
        }
        shoal exec slow sh -c "$blocked" cli | count cli &
        docker -H unix:///run/shoal/docker.sock exec $(docker ps -qf name=slow) sh -c "$blocked" api | count api
        wait"#,
    )?;
    assert_eq!(counts, "0\n0");
    // A reader that leaves while the output is blocked does not block later commands.
    site.sh("shoal exec slow yes | sleep 3")?;
    site.wait_sh("timeout 10 shoal exec slow sh -c '! pidof yes'")?;
    let lines = site.sh(
        "shoal run --no-resolve-image --log-driver json-file --log-opt max-size=10k --entrypoint seq shoal/idle:1 5000 | wc -l",
    )?;
    assert_eq!(lines, "5000");
    Ok(())
}

pub(super) fn interrupted_input_does_not_end_normally(site: &Offsite) -> Result<()> {
    site.create_service("load", 1, "live=true")?;
    for interrupt in [
        "kill -INT $!",
        "kill -KILL $!",
        "systemctl restart shoal-agent",
        "systemctl kill --kill-whom=main -s KILL shoal-agent",
    ] {
        site.sh(&format!(
            "rm -f rows; mkfifo rows; exec 3<>rows; echo row >&3
             shoal exec -i load sh -c 'cat >/data/rows && echo committed >/data/file' <rows &
             until shoal exec load sh -c 'test -s /data/rows && rm /data/rows'; do sleep 0.2; done
             {interrupt}; ! wait $!"
        ))?;
        site.wait_sh("shoal exec load sh -c '! pidof cat'")?;
        assert_eq!(site.read_file("load")?, "first", "{interrupt}");
    }
    assert_exit(
        &site.exec("shoal exec -i load cat </")?,
        125,
        &["cannot read standard input", "only part of its input"],
    );
    assert_eq!(site.sh("echo row | shoal exec -i load cat")?, "row");
    Ok(())
}

pub(super) fn backup_fails_or_warns_if_data_is_missing(site: &Offsite) -> Result<()> {
    site.sh(
        "shoal service create --name gaps --no-resolve-image --update-monitor 0s --mount source=gaps,target=/db \
         --mount type=volume,target=/db/data shoal/idle:1 && shoal exec gaps cp /etc/hostname /db/data/rows",
    )?;
    for (method, code, message) in [
        ("command=false | gzip", ROLLOUT_FAILED, "exited with code 1"),
        ("live=true", ROLLOUT_FAILED, "/db/data are in an anonymous volume"),
        (
            "command=date | tee /db/file; sleep 9 &",
            SUCCESS,
            "the end may be missing",
        ),
        ("stop=true", SUCCESS, "/db/data are in an anonymous volume"),
    ] {
        site.sh(&format!(
            "shoal service update --no-resolve-image --backup-add 'volume=gaps,to=offsite,{method}' gaps"
        ))?;
        assert_exit(&site.exec("shoal backup run gaps")?, code, &[message]);
    }
    assert_exit(
        &site.exec("shoal volume backup --live -o gaps.tar.gz gaps")?,
        1,
        &["may lack data", "lacks the files in volume"],
    );
    site.sh("shoal service rm gaps").map(drop)
}
