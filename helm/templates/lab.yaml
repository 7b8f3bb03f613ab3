apiVersion: v1
kind: Pod
metadata: {name: "{{ .Release.Name }}-lab"}
spec:
  serviceAccountName: "{{ .Release.Name }}"
  containers:
    - name: lab
      image: {{ required "The image is missing. Add --set image=IMAGE." .Values.image | quote }}
      command:
        - sh
        - -c
        - |
          rustray certs ~/certificates &&
          rustray start --head --name work --num-cpus 0 --host "$POD_IP" --tls-dir ~/certificates &&
          exec jupyter lab --ip 127.0.0.1 --port 8888 --allow-root
      env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
      resources:
        requests: {cpu: "{{ .Values.cpus }}", memory: "{{ .Values.memory }}"}
        limits: {memory: "{{ .Values.memory }}"}
      volumeMounts: [{name: shm, mountPath: /dev/shm}]
  volumes:
    - {name: shm, emptyDir: {medium: Memory}}
