//! The script commands for images that have only a local tag.

use shoal_proto::object::task::TaskState;

use super::Scenario;

impl Scenario {
    /// Handles `build app:1 A`, which moves the tag to the new image `A`, `rmi A`, and `images web`, which prints the
    /// image and the host ports of each running task.
    pub(super) fn handle_local_images(&mut self, command: &str, rest: &[&str]) {
        let images = &mut self.world.local_images;
        match command {
            "build" => images.extend([rest[0], rest[1]].map(|name| (name.to_owned(), rest[1].to_owned()))),
            "rmi" => images.retain(|_, id| id != rest[0]),
            _ => self.show_images(rest[0]),
        }
    }

    fn show_images(&mut self, name: &str) {
        let state = &self.world.state;
        let tasks = state.tasks_of_service(self.service_id(name));
        let running = tasks.filter(|task| task.status.state == TaskState::Running);
        let lines = running.map(|task| {
            let template = state.template_of(task).expect("a template");
            let image = task.status.image_id.as_ref().unwrap_or(&template.container.image);
            let ports = template.host_ports.iter().map(|port| match port.host_ip {
                Some(address) => format!(" on {address}:{}", port.published_port),
                None => format!(" on {}", port.published_port),
            });
            format!(
                "{} runs {image}{}",
                self.world.names[&task.id],
                ports.collect::<String>()
            )
        });
        self.world.log = lines.collect();
    }
}
