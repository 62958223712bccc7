# Sets up one `service`, as action_plugins/tidemark.py describes it.

- when: service.directory ~ '/ca.crt' not in tm_host.files
  block:
    - name: Create the user {{ service.user }}
      user: {name: "{{ service.user }}", system: true, home: /nonexistent, create_home: false, shell: /usr/sbin/nologin}
    - name: Create {{ service.directory }}
      file: {path: "{{ service.directory }}", state: directory, group: "{{ service.user }}", mode: "750"}

- name: Install the credentials and files of {{ service_name }}
  copy: {src: "{{ item.src }}", dest: "{{ item.dest }}", group: "{{ service.user }}", mode: "640"}
  loop: "{{ service.files | tidemark_outdated(service.directory, tm_host.files) }}"
  loop_control: {label: "{{ item.dest }}"}
  diff: false

- name: Install the identities of {{ service_name }}
  copy:
    content: "{{ service.identities }}"
    dest: "{{ service.directory }}/identities.toml"
    group: "{{ service.user }}"
    mode: "640"
  when: service.identities is defined

# A client of a new release may need features that the regions have only once they are finalized.
- when:
    - tm_host.programs.get(service.program) != tm_plan.release
    - tm_connected.finalized or service.program not in tm_host.programs
  block:
    - name: Install the units of {{ service_name }}
      copy: {src: "{{ tm_units }}/{{ item }}", dest: /etc/systemd/system/, mode: "644"}
      loop: "{{ service.unit_files }}"
    - name: Reload the units
      systemd: {daemon_reload: true}
    - name: Select the release of {{ service_name }}
      file: {src: "{{ tm_release }}/{{ item.value }}", dest: "/usr/local/bin/{{ item.key }}", state: link, force: true}
      loop: "{{ service.links | dict2items }}"
      loop_control: {label: "{{ item.key }}"}

- vars:
    kept: "{{ tm_host.programs.get(service.program, tm_plan.release) }}"
    release: "{{ tm_plan.release if tm_connected.finalized else kept }}"
    variables: "{{ tidemark_services[service_name].environment | default({}) | combine(service.environment) }}"
    hash: "{{ [release, variables, service.hash, service.identities | default('')] | tidemark_hash }}"
  block:
    - name: Install the environment of {{ service_name }}
      copy:
        content: "{{ variables | combine({'DEPLOYMENT_HASH': hash}) | tidemark_env }}"
        dest: "{{ service.environment_file }}"
        mode: "600"
      diff: false
    - name: Enable {{ service_name }}
      systemd: {name: "{{ item }}", enabled: true, state: started}
      loop: "{{ service.timers }}"
    - name: Start or restart {{ service_name }}
      shell: systemctl enable --quiet {{ service.unit }} && systemctl restart {{ service.unit }}
      when: service.unit != '' and tm_host.running.get(service.unit) != hash
      register: tm_restart

- when: service.unit != ''
  block:
    - name: Wait until {{ service_name }} is ready
      uri: {url: "{{ service.ready_url }}", use_proxy: false}
      register: tm_ready
      until: tm_ready.status == 200
      retries: 30
      delay: 2
      when: service.ready_url != ''
    # It has no readiness probe, but exits at its start if the setup is wrong, and is restarted only after 30 s.
    - name: Check that {{ service_name }} keeps running
      shell: sleep 15 && systemctl is-active {{ service.unit }}
      changed_when: false
      when: service.ready_url == '' and tm_restart is changed
  rescue:
    - name: Show the log of {{ service_name }}
      command: journalctl --unit {{ service.unit }} --lines 20 --no-pager --output cat
      changed_when: false
      failed_when: true
