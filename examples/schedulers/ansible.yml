# Replaces a service on one host after the other, without a lost request:
#   ansible-playbook --inventory HOSTS ansible.yml --extra-vars image=nginx:1.28
- name: Deploy awesome-svc
  hosts: all
  serial: 1 # the first failure ends the deploy
  gather_facts: false
  vars:
    image: nginx:1.27
    sidecar: http://127.0.0.1:7777/api/v2
  tasks:
    - name: See what runs
      community.docker.docker_host_info:
        containers: true
        verbose_output: true
        containers_filters:
          label: ServiceName=awesome-svc
      register: old

    - name: Start a new container beside it
      community.docker.docker_container:
        name: "awesome-svc-{{ now(utc=true, fmt='%Y%m%d-%H%M%S') }}"
        image: "{{ image }}"
        published_ports: ["80"]
        restart_policy: unless-stopped
        labels:
          ServiceName: awesome-svc
          ServicePort_80: "9530"
          HealthCheck: HttpGet
          HealthCheckArgs: !unsafe "http://{{ host }}:{{ tcp 9530 }}/"
      register: new

    - name: Wait until every host routes to it
      block:
        - name: Ask the agent
          ansible.builtin.uri:
            url: "{{ sidecar }}/wait/{{ new.container.Id[:12] }}?timeout=60s"
            timeout: 70
          register: live
          failed_when: live.json.outcome | default('') != 'confirmed'
      rescue:
        - name: Remove the new container
          community.docker.docker_container:
            name: "{{ new.container.Id }}"
            state: absent
        - name: End the deploy
          ansible.builtin.fail:
            msg: "the old containers stay: {{ live.json | default(live.msg) }}"

    - name: Take the old ones out of all routes
      ansible.builtin.uri:
        url: "{{ sidecar }}/instances/{{ item.Id[:12] }}/drain?wait=30s"
        method: POST
        status_code: [202, 404] # 404: the agent has no such instance, as after a crash
        timeout: 60
      register: drained
      failed_when: drained.status != 404 and (drained.status != 202 or drained.json.applied.unconfirmed | length > 0)
      # Jobs of `docker compose run` have the label, too.
      when: item.Labels['com.docker.compose.oneoff'] | default('') != 'True'
      loop: "{{ old.containers }}"
      loop_control:
        label: "{{ item.Id[:12] }}"

    - name: Remove them
      community.docker.docker_container:
        name: "{{ item.Id }}"
        state: absent
      when: item.Labels['com.docker.compose.oneoff'] | default('') != 'True'
      loop: "{{ old.containers }}"
      loop_control:
        label: "{{ item.Id[:12] }}"
