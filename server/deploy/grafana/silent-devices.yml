# A sample alert for Grafana's provisioning/alerting directory. It fires for each site that has a device which is
# registered and has not reported for an hour. Change the table's name, and exclude your retired devices.
apiVersion: 1
groups:
  - orgId: 1
    name: tidemark-fleet
    folder: Tidemark
    interval: 5m
    rules:
      - uid: tidemark-silent-devices
        title: Devices are silent
        condition: B
        for: 10m
        # The query has no record for a site whose devices all report.
        noDataState: OK
        execErrState: Error
        annotations:
          summary: A site has devices that have not reported for an hour. The fleet dashboard lists them.
        data:
          - refId: A
            datasourceUid: tidemark-sql
            relativeTimeRange:
              from: 3600
              to: 0
            model:
              refId: A
              editorMode: code
              rawQuery: true
              format: table
              rawSql: >-
                SELECT coalesce(site, '(none)') AS site, count(*) AS silent FROM telemetry.meta_latest d
                WHERE NOT EXISTS
                (SELECT 1 FROM telemetry.m WHERE m.row = d.row AND m.timestamp >= now() - interval '1 hour')
                GROUP BY 1
          - refId: B
            datasourceUid: __expr__
            model:
              refId: B
              type: threshold
              expression: A
              conditions:
                - evaluator:
                    type: gt
                    params: [0]
