# Updates, scales, rolls back and removes the service of playbook.yaml. Ansible rolls back by declaring the old image.
- hosts: localhost
  gather_facts: false
  tasks:
    - community.docker.docker_swarm_service: {name: web, image: "{{ item.image }}", replicas: "{{ item.replicas }}"}
      loop:
        - {image: "shoal/web:2", replicas: 2}
        - {image: "shoal/web:2", replicas: 1}
        - {image: "shoal/web:1", replicas: 1}
      register: result
      failed_when: not result.changed
    - community.docker.docker_swarm_service_info: {name: web}
      register: info
      failed_when: info.service.Spec.TaskTemplate.ContainerSpec.Image != "shoal/web:1"
    - community.docker.docker_swarm_service: {name: web, state: absent}
    - community.docker.docker_secret: {name: key, state: absent}
    - community.docker.docker_network: {name: front, state: absent}
