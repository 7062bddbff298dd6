topics:
  invoices: {}
  paid-invoices: {}
pipelines:
  paid-invoices:
    source: {topics: [invoices]}
    steps:
      - jq: select(.value.paid)
      - jq: del(.value.card)
    output: {topic: paid-invoices}
