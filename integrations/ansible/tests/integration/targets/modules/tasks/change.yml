# Check mode reports the change without making it, the first run makes it, and the second does nothing.
- name: "{{ step.module }} {{ step.options }} in check mode"
  action: &call
    module: "limiquantix.cluster.{{ step.module }}"
    args: "{{ step.options }}"
  check_mode: true
  register: checked
- action: *call
  register: first
- action: *call
  register: second
- assert:
    that:
      - checked is changed
      - first is changed
      - second is not changed
      - result | combine(step.expect | default({})) == result
  vars:
    result: "{{ second.vm | default(second.snapshot) | default(second.volume) | default(second.network) | default({}, true) }}"
