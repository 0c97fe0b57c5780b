//! A cluster with HTTP clients on its switch. A client names the node to connect to, so it needs no DNS.
//!
//! The clients, the hosts and the tasks share one directory. It holds the Python scripts, the clients' output, and
//! `roots.pem` with the CA that the clients trust.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use shoal_bed::process::Process;
use shoal_bed::{Bed, BedError, Engine, Host, Output, Result, image, rootfs, wait_for};
use shoal_tests::certificate;
use shoal_tests::cluster::Cluster;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);
/// curl's exit code for a refused connection.
pub(crate) const REFUSED: i32 = 7;
/// curl's exit code for a certificate that it does not trust, such as the proxy's self-signed default.
pub(crate) const UNTRUSTED: i32 = 60;

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) directory: PathBuf,
    tools: PathBuf,
}

impl Site {
    pub(crate) fn new(cluster: Cluster) -> Result<Self> {
        // All nodes share one machine's cores, so allow for a node that is merely slow.
        cluster.ok("cluster update --ack-timeout 20s")?;
        let site = Self {
            directory: cluster.bed.dir().join("https"),
            tools: rootfs::clients("https")?,
            cluster,
        };
        site.put("backend.py", include_str!("backend.py"))?;
        site.put("client.py", include_str!("client.py"))?;
        Ok(site)
    }

    /// Creates a node for each Engine. h1 is the only manager.
    pub(crate) fn with_engines(engines: &[Engine]) -> Result<Self> {
        let bed = Bed::with_engines(engines)?;
        image::load(bed.hosts())?;
        Self::new(Cluster::form(bed, 1)?)
    }

    pub(crate) fn host(&self, number: usize) -> &Host {
        self.cluster.bed.host(number)
    }

    pub(crate) fn path(&self, file: &str) -> String {
        self.directory.join(file).display().to_string()
    }

    pub(crate) fn put(&self, file: &str, content: &str) -> Result<()> {
        self.host(1).put(&self.path(file), content)
    }

    /// Creates a certificate for `*.example.com` as `own.pem` and `own.key`, and adds it to the cluster.
    pub(crate) fn add_wildcard(&self) -> Result<()> {
        certificate::issue(&self.directory, "own", "DNS:*.example.com")?;
        self.sh("cp ca.pem roots.pem")?;
        let own = self.path("own");
        self.cluster
            .ok(&format!("cert add --cert {own}.pem --key {own}.key"))
            .map(drop)
    }

    /// Creates a service of `backend.py` at version 0. Its tasks mount Python, which is faster than loading an image.
    pub(crate) fn create_backend(&self, name: &str, flags: &str) -> Result<()> {
        self.create_python(name, flags, "/app/backend.py")
    }

    /// Creates a service that runs Python with these arguments. The shared directory is `/app`.
    pub(crate) fn create_python(&self, name: &str, flags: &str, arguments: &str) -> Result<()> {
        let (tools, directory) = (self.tools.display(), self.directory.display());
        let command = format!(
            "service create --name {name} --no-resolve-image --update-monitor 0s \
             --env VERSION=0 --env 'NODE={{{{.Node.Hostname}}}}' \
             --mount type=bind,source={tools},target={tools},readonly \
             --mount type=bind,source={directory},target=/app,readonly \
             {flags} shoal/idle:1 {tools}/bin/python3 {arguments}"
        );
        self.cluster.ok(&command).map(drop)
    }

    pub(crate) fn update(&self, service: &str, flags: &str) -> Result<Output> {
        self.cluster
            .shoal(&format!("service update --no-resolve-image {flags} {service}"))
    }

    /// Returns the row of `shoal route ls` for a URL without a final slash.
    pub(crate) fn route(&self, url: &str) -> Result<Value> {
        let rows = self.cluster.list("route ls")?;
        let row = rows.iter().find(|row| {
            row["URL"]
                .as_str()
                .is_some_and(|listed| listed.trim_end_matches('/') == url)
        });
        row.cloned()
            .ok_or_else(|| BedError::Other(format!("no route {url} in {rows:?}")))
    }

    fn script(&self, command: &str) -> String {
        let (directory, tools) = (self.directory.display(), self.tools.display());
        format!("cd {directory} || exit; export PATH={tools}/bin:$PATH no_proxy='*'; {command}")
    }

    /// Runs a shell command on the switch, in the shared directory.
    pub(crate) fn exec(&self, command: &str) -> Result<Output> {
        self.cluster.bed.at_switch(&self.script(command))
    }

    pub(crate) fn sh(&self, command: &str) -> Result<String> {
        self.exec(command)?.ok()
    }

    /// Like [`Site::exec`], but does not wait, and writes all output to the file `log`.
    pub(crate) fn spawn(&self, log: &str, command: &str) -> Result<Process> {
        self.put(log, "")?;
        self.cluster
            .bed
            .spawn_at_switch(&self.script(&format!("exec >>{log} 2>&1; {command}")))
    }

    /// Returns a curl command that connects to a node, whatever the URL's host is.
    pub(crate) fn curl_command(&self, node: usize, arguments: &str) -> String {
        let address = self.host(node).address();
        format!("curl -sS --no-buffer -m 100 --cacert roots.pem --connect-to ::{address}: {arguments}")
    }

    pub(crate) fn curl(&self, node: usize, arguments: &str) -> Result<Output> {
        self.exec(&self.curl_command(node, arguments))
    }

    /// Returns the status code of one request.
    pub(crate) fn status(&self, node: usize, arguments: &str) -> Result<String> {
        self.curl(node, &format!("-o /dev/null -w '%{{http_code}}' {arguments}"))?
            .ok()
    }

    /// Returns the serial number of the certificate that a node presents, if the certificate is valid for `host`.
    pub(crate) fn serial(&self, node: usize, host: &str) -> Result<String> {
        let chain = self
            .curl(node, &format!("-o /dev/null -w '%{{certs}}' https://{host}/"))?
            .ok()?;
        let serial = chain.lines().find_map(|line| line.strip_prefix("Serial Number:"));
        Ok(serial.expect("curl prints the serial number").to_owned())
    }

    /// Repeats a request until curl's output contains `text`. The output ends with `status CODE`.
    pub(crate) fn wait_for_response(&self, node: usize, arguments: &str, text: &str) -> Result<()> {
        self.wait_for_text(text, || {
            self.curl(node, &format!("-m 20 -w 'status %{{http_code}}' {arguments}"))
        })
    }

    /// Like [`Site::wait_for_response`], on every host that is powered on.
    pub(crate) fn wait_on_every_node(&self, arguments: &str, text: &str) -> Result<()> {
        let mut hosts = self.cluster.bed.hosts().iter().filter(|host| host.is_on());
        hosts.try_for_each(|host| self.wait_for_response(host.number(), arguments, text))
    }

    pub(crate) fn wait_for_shoal(&self, arguments: &str, text: &str) -> Result<()> {
        self.wait_for_text(text, || self.cluster.shoal(arguments))
    }

    pub(crate) fn wait_for_log(&self, log: &str, text: &str) -> Result<()> {
        self.wait_for_text(text, || self.exec(&format!("cat {log}")))
    }

    /// Repeats a command until its output contains `text`. A timeout reports the routes and the daemons' logs.
    pub(crate) fn wait_for_text(&self, text: &str, command: impl Fn() -> Result<Output>) -> Result<()> {
        let found = wait_for(&format!("{text:?}"), TIMEOUT, || match command() {
            Ok(output) if output.text().contains(text) => Ok(()),
            Ok(output) => Err(format!("{}\n{}", output.command, output.text())),
            Err(error) => Err(error.to_string()),
        });
        found.map_err(|error| {
            let units = ["shoal-manager", "shoal-agent", "shoal-ingress"];
            let hosts = self.cluster.bed.hosts().iter();
            let logs: String = hosts
                .flat_map(|host| units.map(|unit| host.log_tail(unit)))
                .collect();
            let routes = self.cluster.shoal("route ls").map(|output| output.text());
            BedError::Other(format!("{logs}\n{}\n{error}", routes.unwrap_or_default()))
        })
    }

    /// Runs `action`, and waits until the proxy processes from before it have exited.
    pub(crate) fn replace_proxy(&self, node: usize, action: impl FnOnce() -> Result<()>) -> Result<()> {
        let old = self.host(node).sh("pgrep -d , -u shoal-ingress")?;
        action()?;
        self.host(node)
            .wait_sh("the old proxy to exit", TIMEOUT, &format!("! ps -p {old}"))
            .map(drop)
    }

    /// Runs `action` while `backend.py` is in the middle of a response, and checks that the response then finishes.
    pub(crate) fn while_streaming(
        &self,
        node: usize,
        host: &str,
        action: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.sh("rm -f gate")?;
        let curl = self.curl_command(node, &format!("-m 600 https://{host}/hold/gate"));
        let _client = self.spawn("stream.log", &format!("{curl}; echo exit $?"))?;
        self.wait_for_log("stream.log", "started")?;
        action()?;
        self.sh("touch gate")?;
        self.wait_for_log("stream.log", "exit")?;
        assert_eq!(self.sh("cat stream.log")?, "started\nfinished\nexit 0");
        Ok(())
    }
}
